"""Runs the steps that make a save appear whole or not at all, for `QuarryWriter`, the callback and the file system.

The native `Save` decides each step; `save.rs` in the crate `quarry-checkpoint` explains the protocol. A notice is the
empty file by which one save announces that it deletes a part of another.
"""

import secrets
import warnings
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeAlias

from .. import _native
from .._core.batches import checked
from .._core.calls import Steps, step
from .._native import Rules, Save
from .._object_stat import ObjectStat
from .._objects import handles
from .._objects.handles import AsyncObjects, Objects
from .._objects.options import PutOptions, Terms, created_once
from ..errors import AlreadyExistsError, BatchError, ConflictError, InvalidArgumentError, QuarryError

Files: TypeAlias = dict[str, ObjectStat]
"""Objects by their paths within a folder."""

_SWEEP_TIMEOUT = 20.0
"""How long a save waits for the origin to delete leftovers. The cluster continues afterwards."""

notice_for = Save.notice_for


def unique_name() -> str:
    """Returns the piece of a name that tells saves apart. It cannot come from `random`, which trainers seed."""
    return f"save-{secrets.token_hex(8)}"


def shard_name(stem: str) -> str:
    """Returns a new name for the shard that torch calls `__RANK_NUMBER.distcp`. `stem` is that without its suffix."""
    return f"{stem}.{unique_name()}{Rules.PART_SUFFIX}"


def is_notice(name: str) -> bool:
    return notice_for(name) == name


def leftovers_in(files: Files, used: Collection[str] = ()) -> Files:
    """The files of saves, without those that are `used` or belong to the marker of a single rank."""
    return {name: files[name] for name in Save.leftovers([*files], {*used})}


def marker_options(options: PutOptions, parts: Sequence[ObjectStat], elapsed: float = 0.0) -> PutOptions:
    """Returns the options for a marker that names `parts`, the other files of its checkpoint.

    Parts that are never uploaded vanish when their TTL ends. The marker must expire shortly before the first
    of them, or the checkpoint would still look complete. The stats of the parts are up to `elapsed` seconds old.
    """
    options = options | {"after": parts}
    if ttls := [part.ttl for part in parts if part.ttl is not None and part.state == "never"]:
        if (ttl := Rules.marker_ttl(min(ttls) - elapsed)) is None:
            raise InvalidArgumentError("the ttl is too short for this save: its first file has expired")
        options["ttl"] = ttl
    return options


@dataclass(frozen=True)
class Saves:
    """The saves into the folder whose keys start with `prefix`. It goes on while the origin is away."""

    objects: Objects | AsyncObjects
    prefix: str
    timeout: float | None = None

    def create_once(self, options: PutOptions) -> PutOptions:
        """Returns the options of a put that ends in a conflict if it has overlooked an object of the origin."""
        return created_once(options) if self.objects.overwrite else options

    def files(self, start: str = "") -> Steps[Files]:
        """What the cluster knows of the files whose paths begin with `start`, at any depth."""
        found: Files = {}
        after: str | None = None
        while True:
            entries, _, after = yield from step(self._cluster().list(self.prefix + start, after))
            found |= {fields["key"].removeprefix(self.prefix): ObjectStat(**fields) for fields in entries}
            if after is None:
                return found

    def remove_leftovers(self, leftovers: Files, replaced: str | None = None) -> Steps[bool]:
        """Frees the room that these files of failed saves take. Returns whether they took any.

        They stay if the folder has a marker, other than the version `replaced`, which must not refer to them.
        """
        doomed = yield from self._run(*Save.clear(leftovers, replaced))
        yield from self.sweep(doomed or ())
        return bool(doomed)

    def commit(
        self,
        name: str,
        content: bytes,
        parts: Sequence[ObjectStat],
        options: PutOptions,
        elapsed: float = 0.0,
        may_replace: bool = False,
    ) -> Steps[list[str]]:
        """Puts the marker `name`, and returns the leftovers to sweep. `elapsed` is the age of the stats in `parts`."""
        put = handles.put(self.objects, self.prefix + name, content, **marker_options(options, parts, elapsed))
        used = {part.key.removeprefix(self.prefix): part for part in parts}
        leftovers = yield from self._run(*Save.commit(name, used, may_replace), put)
        if leftovers is None:
            raise ConflictError(f"files of {self._url} have expired, or another save has taken them for leftovers")
        return leftovers

    def _run(
        self, save: Save, request: tuple[str, list[str]], put_marker: Steps[ObjectStat] | None = None
    ) -> Steps[list[str] | None]:
        """Runs the actions of `save`. Returns the files that may be deleted, or `None` if it fails."""
        while True:
            found: Files = {}
            match request:
                case "put_notices", names:
                    yield from self._put_notices(names)
                case "put_marker", _ if put_marker:
                    marker = yield from put_marker
                case "list", [start]:
                    found = yield from self.files(start)
                case "stat", names:
                    found = yield from self._stats(names)
                case "withdraw_marker", _:
                    with suppress(ConflictError):
                        yield from handles.delete(
                            self.objects, marker.key, if_version=marker.version, cluster_only=True, timeout=self.timeout
                        )
                case action, names:
                    return names if action == "succeed" else None
            request = save.step(found)

    def sweep(self, names: Collection[str]) -> Steps[None]:
        """Deletes files that no marker can refer to any more. A failure is only a warning."""
        try:
            if names:
                yield from handles.delete_many(self.objects, [self.prefix + it for it in names], timeout=_SWEEP_TIMEOUT)
        except QuarryError as error:
            message = f"files of a failed save may remain until {self._url} is deleted: {error}"
            warnings.warn(message, RuntimeWarning, stacklevel=1)

    @property
    def _url(self) -> str:
        return f"quarry://{self.objects.name}/{self.prefix}".rstrip("/")

    def _cluster(self) -> _native.Objects:
        return self.objects._native.with_options(Terms(cluster_only=True, timeout=self.timeout))

    def _stats(self, names: Sequence[str]) -> Steps[Files]:
        keys = [self.prefix + name for name in names]
        results = checked(keys, (yield from step(self._cluster().stat_many(keys))))
        return {name: ObjectStat(**fields) for name, fields in zip(names, results, strict=True) if fields}

    def _put_notices(self, names: Collection[str]) -> Steps[None]:
        # A notice is empty, so it needs no room.
        notices = {self.prefix + name: b"" for name in names}
        try:
            yield from handles.put_many(self.objects, notices, upload="never", timeout=self.timeout)
        except BatchError as error:
            if failures := [it for it in error.errors if not isinstance(it, AlreadyExistsError)]:
                raise failures[0] from None
