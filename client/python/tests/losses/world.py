"""The places of one history: the namespaces `a` and `b`, their origins, and the local folder `disk`.

A path starts with its place, as in `a/run/step-1/.metadata`.
"""

import os
import shutil
import subprocess
import threading
import uuid
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import fsspec

import quarry_store as qs
from gateway.s3_rig import connect
from quarry_store._cluster.local import find_command

TTL = 1.5
TIMEOUT = 120
SLOW_BYTES_PER_SECOND = 64 << 10
_OUTAGE = 2.0
TIMEOUT_IN_OUTAGE = 1
_DUE = ("pending", "uploading", "failed")


@dataclass(frozen=True)
class Space:
    """The settings of a namespace."""

    origin: str | None = None
    overwrite: bool = False
    ttl: bool = False
    slow: bool = False
    manual: bool = False

    def __repr__(self) -> str:
        return f"Space({self.origin!r}{''.join(f', {name}=True' for name, it in vars(self).items() if it is True)})"


@dataclass(frozen=True)
class File:
    """What a path holds."""

    data: bytes | None
    """`None` if it is listed and cannot be read."""
    state: str | None = None
    """`None` if the cluster has no record of it."""
    has_ttl: bool = False
    is_on_disk: bool = True
    """Whether the test itself has read these bytes from the origin's folder, or from the local one."""

    @property
    def is_stored(self) -> bool:
        """Whether it would outlast the cluster."""
        return self.state in (None, "uploaded") and self.is_on_disk

    @property
    def lasts(self) -> bool:
        # The pages of an uploaded object are only a cache.
        if self.state in (None, "uploaded"):
            return self.is_on_disk
        return self.data is not None and (self.state in _DUE or not self.has_ttl)


class CommandError(Exception):
    def __init__(self, code: int, message: str) -> None:
        super().__init__(f"exit code {code}: {message}")
        self.code = code


class Site:
    """The connections of one process to a local cluster."""

    def __init__(self, file: Path, origins: Path, gateway: qs.LocalGateway, scratch: Path) -> None:
        self.file, self.origins, self.gateway, self.scratch = file, origins, gateway, scratch
        self.client = qs.connect(file, timeout=TIMEOUT)
        self.s3 = connect(gateway)
        self.command = find_command()


class World:
    def __init__(self, site: Site, a: Space, b: Space) -> None:
        self.site, self.spaces = site, {"a": a, "b": b}
        self.timeout = TIMEOUT
        self._id = uuid.uuid4().hex[:12]
        self.scratch = site.scratch / self._id
        (self.scratch / "disk").mkdir(parents=True)
        self.namespaces = {place: self._create(place, space) for place, space in self.spaces.items()}

    def _create(self, place: str, space: Space) -> qs.Objects:
        settings: dict[str, Any] = {"origin": None, "overwrite": space.overwrite, "ttl": TTL if space.ttl else None}
        if space.origin:
            settings["origin"] = f"folder://{self._id}-{space.origin}"
            settings["upload"] = "manual" if space.manual else "auto"
            settings["upload_rate"] = SLOW_BYTES_PER_SECOND if space.slow else None
            # Otherwise the host's speed would decide whether a node has noticed a change in the origin.
            settings["revalidate_after"] = 0
        return self.site.client.create_objects(f"{self._id}-{place}", **settings)

    def close(self) -> None:
        for objects in self.namespaces.values():
            self.site.client.delete_namespace(objects.name, drop_unuploaded=True, abandon_origin=True)
        for folder in [self.scratch, *self.site.origins.glob(f"{self._id}-*")]:
            shutil.rmtree(folder, ignore_errors=True)

    # Names

    def space(self, path: str) -> Space:
        return self.spaces.get(place_of(path), Space())

    def objects(self, path: str) -> qs.Objects:
        return self.namespaces[place_of(path)]

    def run(self, path: str) -> qs.Run:
        return qs.Run(self.objects(path), key_of(path))

    def url(self, path: str) -> str:
        return self.home(path) if place_of(path) == "disk" else f"quarry://{self._id}-{path}"

    def s3_name(self, path: str) -> dict[str, str]:
        return {"Bucket": self.objects(path).name, "Key": key_of(path)}

    def home(self, path: str) -> str:
        """The file in which a path ends up."""
        if origin := self.space(path).origin:
            return f"{self.site.origins}/{self._id}-{origin}/{key_of(path)}".rstrip("/")
        return f"{self.scratch}/{path}"

    # Front ends

    @property
    def fs_options(self) -> dict[str, Any]:
        return {"cluster": str(self.site.file), "timeout": self.timeout, "prune_timeout": 0}

    @property
    def fs(self) -> fsspec.AbstractFileSystem:
        return fsspec.filesystem("quarry", **self.fs_options)

    def quarry(self, *arguments: object, **flags: object) -> str:
        """Runs a command. Its standard error becomes an exception or a warning, as in the other front ends."""
        line = [self.site.command, *map(str, arguments)]
        for name, value in (flags | {"cluster": self.site.file, "timeout": f"{self.timeout}s"}).items():
            if value:
                line.append(f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}"))
        ended = subprocess.run(line, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=2 * TIMEOUT)
        assert "Usage:" not in ended.stderr, ended.stderr
        assert "panicked" not in ended.stderr, ended.stderr
        if ended.returncode:
            raise CommandError(ended.returncode, ended.stderr)
        # A rewind names the folders that stay in its report.
        kept = [it for it in ended.stdout.splitlines() if "rewind" in arguments and ": kept: " in it]
        for note in ended.stderr.splitlines() + kept:
            # The notice of a wait excuses nothing.
            if not note.endswith(("already had the same bytes", "--no-wait skips this", "has their copies")):
                warnings.warn(note, RuntimeWarning, stacklevel=1)
        return ended.stdout

    @contextmanager
    def outage(self, seconds: float = _OUTAGE) -> Iterator[None]:
        """Makes the origins look unmounted. They return by themselves, because some calls wait for them."""
        hidden = [it.rename(it.with_name("away")) for it in self.site.origins.glob(f"{self._id}-*/.quarry/identity")]

        def end() -> None:
            while hidden:
                file = hidden.pop()
                file.rename(file.with_name("identity"))

        timer = threading.Timer(seconds, end)
        timer.start()
        self.timeout = TIMEOUT_IN_OUTAGE
        try:
            yield
        finally:
            self.timeout = TIMEOUT
            timer.cancel()
            timer.join()
            end()

    # Observations

    def read(self) -> dict[str, File]:
        """Reads every byte of every place."""
        files = {}
        for folder, _, names in os.walk(self.scratch / "disk"):
            for file in (Path(folder, name) for name in names):
                files[str(file.relative_to(self.scratch))] = File(file.read_bytes())
        for place, objects in self.namespaces.items():
            stats = list(objects.scan())
            for stat, data in zip(stats, _get_all(objects, [it.key for it in stats]), strict=True):
                path = f"{place}/{stat.key}"
                is_on_disk = data is not None and self.read_home(path) == data
                files[path] = File(data, stat.state, stat.ttl is not None, is_on_disk)
        return files

    def read_home(self, path: str) -> bytes | None:
        """Reads a file without Quarry."""
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return Path(self.home(path)).read_bytes()
        return None

    def list_origins(self) -> Iterator[str]:
        """Yields the paths of the origins' files, also those that an object of the cluster hides."""
        for place in (it for it, space in self.spaces.items() if space.origin):
            root = self.home(place)
            for folder, _, names in os.walk(root):
                yield from (f"{place}{folder.removeprefix(root)}/{name}" for name in names)


def _get_all(objects: qs.Objects, keys: list[str]) -> list[bytes | None]:
    try:
        return objects.get_many(keys)
    except qs.BatchError as error:
        return [it if isinstance(it, bytes) else None for it in error.results]


def place_of(path: str) -> str:
    return path.partition("/")[0]


def key_of(path: str) -> str:
    return path.partition("/")[2]


def is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(f"{folder}/")
