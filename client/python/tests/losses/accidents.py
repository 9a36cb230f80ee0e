"""Histories in which bits flip in the origin, the origin moves, and one backup is restored again and again.

1. A read returns the bytes that were put. It may fail instead only while a bit of its object is flipped.
2. An object keeps its size, content type, metadata and CRC-32C.
3. No handle reads or replaces the data of another namespace.

Each history has a cluster of its own, because it stops the nodes.
"""

import os
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import IncompleteRead
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

import quarry_store as qs
from gateway.s3_rig import call
from losses.oracle import Finding
from losses.world import TIMEOUT
from quarry_store._cluster.local import find_command
from quarry_store._objects.reader import PAGE_BYTES
from quarry_store.dcp import QuarryWriter, load_latest
from quarry_store.fsspec import QuarryFileSystem
from support import MIB, eventually, frozen, nodes, payload

Step = tuple[Any, ...]
"""The name of a method of `_Scene`, and its arguments."""

SHARD = "shard"
"""Stands for the checkpoint's file, whose name the save draws."""

_NAME = "files"
_ERRORS = (qs.QuarryError, OSError, IncompleteRead, dcp.CheckpointException)


def draw_accidents(seed: int) -> list[Step]:
    draws = random.Random(seed)
    pick, keys = draws.choice, ["a", "b", "folder/c"]

    def put(key: str) -> list[Step]:
        size = pick([1, 5000, PAGE_BYTES, PAGE_BYTES + 1, 2 * PAGE_BYTES + 5000, 3 * PAGE_BYTES])
        return [("put", key, size, pick(["whole", "parts", "ttl"]))]

    def read() -> list[Step]:
        return [("read", pick(["python", "fsspec", "gateway"]))]

    def flip() -> list[Step]:
        return [("flip", pick([*keys, SHARD]), pick([0, 1, round(draws.random(), 3)])), *pick([[], [("clear",)]])]

    def move() -> list[Step]:
        return [("move", pick(["-a", "-r"]), pick(["stopped", "running", "cleared"]))]

    def restore() -> list[Step]:
        return [("restore",), *(("add_team", pick(["values", "objects"])) for _ in range(pick([1, 2])))]

    def accident() -> list[Step]:
        return pick([flip() + read(), flip(), move(), read(), [("clear",)], [("mend",)]])

    groups = [*map(put, keys), [("save",)], *(pick([accident(), accident(), put(pick(keys))]) for _ in range(8))]
    # A restore forgets later puts, so none follows the backup.
    if draws.random() < 0.5:
        later = [restore(), restore(), *(pick([accident(), accident(), restore()]) for _ in range(3))]
        groups += [[("add_team", "values"), ("back_up",)], *draws.sample(later, len(later))]
    return [step for group in [*groups, read(), [("clear",)], read()] for step in group]


def play_accidents(steps: list[Step], title: str = "") -> None:
    """Raises a `Finding` with the steps so far, as code for a regression test."""
    with TemporaryDirectory() as folder, ExitStack() as running:
        scene = _Scene(Path(folder), running)
        with scene.client:
            for index, (name, *arguments) in enumerate(steps):
                try:
                    getattr(scene, name)(*arguments)
                except (Exception, dcp.CheckpointException) as error:
                    cause = str(error) if isinstance(error, Finding) else repr(error)
                    raise Finding(f"{cause}\n{title}\n{steps[: index + 1]}") from error


class _Scene:
    def __init__(self, folder: Path, running: ExitStack) -> None:
        self._folder, self._running = folder, running
        self._start()
        self.client = self._cluster.connect(timeout=TIMEOUT)
        # Otherwise the host's speed would decide whether a node has noticed a change in the origin.
        self._objects = self.client.create_objects(_NAME, overwrite=True, revalidate_after=0)
        self._origin = self._cluster.origin_folder / _NAME
        self._stored: dict[str, tuple[bytes, qs.ObjectStat]] = {}
        self._flips: dict[str, int] = {}
        """The offset of each flipped bit."""
        self._shard, self._weights = SHARD, dict[str, torch.Tensor]()
        self._teams: list[qs.Namespace | qs.Objects] = []
        self._lost_teams: list[qs.Namespace | qs.Objects] = []
        self._teams_in_backup = 0

    def _start(self) -> None:
        self._cluster = self._running.enter_context(qs.up(self._folder / "cluster", gateway=True))

    @contextmanager
    def _stopped(self) -> Iterator[None]:
        self._running.close()
        yield
        self._start()

    # Objects

    def put(self, key: str, size: int, how: str) -> None:
        old = self._stored.get(key, (b"",))[0]
        data = payload((key, old[:8]), size)
        options: dict[str, Any] = {"content_type": "text/plain", "metadata": {"start": data[:8].hex()}}
        if how == "parts":
            upload = self._objects.begin_multipart(key, **options)
            # The parts end in the middle of pages.
            starts = range(0, size, PAGE_BYTES + MIB)
            upload.complete([upload.put_part(at + 1, data[it : it + starts.step]) for at, it in enumerate(starts)])
        else:
            self._objects.put(key, data, ttl=0.1 if how == "ttl" else None, **options)
        self._objects.persist(key, TIMEOUT)
        self._stored[key] = data, self._objects.stat(key)
        self._flips.pop(key, None)
        if how == "ttl":
            eventually(lambda: not self._objects.stat(key).cached)

    def save(self) -> None:
        """Saves two tensors into one file, so that the load of either reads a range."""
        self._weights = {
            it: torch.frombuffer(bytearray(payload(it, PAGE_BYTES + MIB)), dtype=torch.uint8) for it in "xy"
        }
        writer = QuarryWriter(qs.Run(self._objects, "run"), 1)
        dcp.save(self._weights, storage_writer=writer, no_dist=True)
        writer.wait_for_origin(TIMEOUT)
        (stat,) = (it for it in self._objects.scan("run/") if it.key.endswith(".distcp"))
        self._shard, self._stored[stat.key] = stat.key, ((self._origin / stat.key).read_bytes(), stat)

    def clear(self) -> None:
        self.client.clear_namespace(_NAME)

    def flip(self, key: str, share: float) -> None:
        """Flips a bit at `share` of the object's length, unless it has a flipped one."""
        key = self._shard if key == SHARD else key
        if key not in self._flips:
            self._flips[key] = round(share * (len(self._stored[key][0]) - 1))
            _flip(self._origin / key, self._flips[key])

    def mend(self) -> None:
        while self._flips:
            key, offset = self._flips.popitem()
            _flip(self._origin / key, offset)

    def move(self, flag: str, how: str) -> None:
        """Swaps in a copy of the origin. `cp -a` gives its files new inodes, and `cp -r` also new times."""
        # Other bytes with another time count as another program's object.
        if flag == "-r":
            self.mend()
        if how == "cleared":
            self.clear()
        with self._stopped() if how == "stopped" else frozen(nodes(self._cluster, "data")):
            subprocess.run(["cp", flag, self._origin, self._folder / "copy"], check=True)
            shutil.rmtree(self._origin)
            (self._folder / "copy").rename(self._origin)
        self.read("python")

    def read(self, via: str) -> None:
        """Rules 1 and 2. The ranges come first, because a whole read could teach a node about the damage."""
        for name, saved in self._weights.items():
            self._check_read(self._shard, f"the tensor {name}", partial(self._resume, name), saved.numpy().tobytes())
        for key, (data, stat) in self._stored.items():
            at = self._flips.get(key, len(data) // 2)
            for start, end in (at, at + 1), (max(at - PAGE_BYTES, 0), at + 1), (at, len(data)), (0, len(data)):
                self._check_read(key, f"{start}..{end}", partial(self._get, via, key, start, end), data[start:end])
            if (found := _facts(self._objects.stat(key))) != _facts(stat):
                raise Finding(f"rule 2: {key} had {_facts(stat)}, and now has {found}")

    def _check_read(self, key: str, what: str, read: Callable[[], bytes | None], expected: bytes) -> None:
        with suppress(*_ERRORS if key in self._flips else ()):
            if (found := read()) != expected:
                raise Finding(f"rule 1: {what} of {key} reads as {'missing' if found is None else 'other bytes'}")

    def _get(self, via: str, key: str, start: int, end: int) -> bytes | None:
        if via == "python":
            return self._objects.get(key, start, end)
        if via == "fsspec":
            fs = QuarryFileSystem(cluster=str(self._cluster.file), timeout=TIMEOUT)
            with suppress(FileNotFoundError):
                return fs.cat_file(f"{_NAME}/{key}", start, end)
            return None
        reply = call(self._cluster.gateway, "GET", f"/{_NAME}/{key}", {"range": f"bytes={start}-{end - 1}"})
        if reply.status >= 500:
            raise OSError(reply.body)
        return reply.body if reply.status < 300 else None

    def _resume(self, name: str) -> bytes | None:
        state = {name: torch.zeros_like(self._weights[name])}
        return load_latest(state, qs.Run(self._objects, "run")) and state[name].numpy().tobytes()

    # Restores

    def back_up(self) -> None:
        _snapshot("save", self._folder / "backup", "--cluster", self._cluster.file)
        self._teams_in_backup = len(self._teams)

    def restore(self) -> None:
        """Restores the backup with the default options. The client and its handles stay."""
        root = self._cluster.file.parent
        with self._stopped():
            for node in 1, 2, 3:
                shutil.rmtree(data := root / f"meta-{node}/data")
                options = "--dir", data, "--node", node, "--plan", root / "bootstrap.toml"
                _snapshot("restore", self._folder / "backup", *options)
        self._lost_teams += self._teams[self._teams_in_backup :]
        del self._teams[self._teams_in_backup :]

    def add_team(self, kind: str) -> None:
        """Rule 3. Each team stores its own name under the same key."""
        name = f"team-{len(self._teams) + len(self._lost_teams)}"
        with self._cluster.connect(timeout=TIMEOUT) as other:
            if kind == "values":
                other.create_namespace(name, durable=True).put("key", name.encode())
            else:
                other.create_objects(name, origin=None, overwrite=True).put("key", name.encode())
        # Each call waits some seconds for its unknown namespace.
        with ThreadPoolExecutor() as pool:
            list(pool.map(_use_lost_handle, self._lost_teams))
        self._teams.append(self.client.namespace(name) if kind == "values" else self.client.objects(name))
        for team in self._teams:
            if (found := team.get("key")) != team.name.encode():
                raise Finding(f"rule 3: the value of {team.name} is now {found and bytes(found)}")


def _use_lost_handle(team: qs.Namespace | qs.Objects) -> None:
    with suppress(qs.QuarryError):
        if (found := team.get("key")) not in (None, team.name.encode()):
            raise Finding(f"rule 3: the handle of {team.name} reads {bytes(found)}")
    with suppress(qs.QuarryError):
        team.put("key", team.name.encode(), **{"replace": True} if isinstance(team, qs.Namespace) else {})


def _facts(stat: qs.ObjectStat | None) -> tuple[object, ...] | None:
    return stat and (stat.size, stat.content_type, stat.metadata, stat.crc32c)


def _flip(file: Path, offset: int) -> None:
    """Works in place and keeps the file's time, as a failing disk does."""
    before = file.stat()
    with file.open("r+b", buffering=0) as it:
        os.pwrite(it.fileno(), bytes([os.pread(it.fileno(), 1, offset)[0] ^ 1]), offset)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def _snapshot(*arguments: object) -> None:
    command = [Path(find_command()).with_name("raft-admin"), "snapshot", *map(str, arguments)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=TIMEOUT)
