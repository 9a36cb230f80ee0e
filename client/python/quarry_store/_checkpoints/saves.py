"""The protocol that makes a save appear whole or not at all. `QuarryWriter`, the callback and the file system use it.

A save puts its parts under names that no other save uses, and then creates their marker. So it never replaces a file of
another save, not even one that it cannot see because the origin is away.

A save may delete the parts of an earlier one, which may be dead or only slow. It first puts a notice for each part and
then looks for a marker. A save first puts its marker and then looks for notices and for its parts. So one of the two
sees the other, and no save returns whose parts are deleted. A notice stays until a save of its folder is complete.
"""

import re
import secrets
import warnings
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeAlias

from .. import _native
from .._core.batches import checked
from .._core.calls import Steps, step
from .._native import Rules
from .._object_stat import ObjectStat
from .._objects import handles
from .._objects.handles import AsyncObjects, Objects
from .._objects.options import PutOptions, Terms
from ..errors import AlreadyExistsError, BatchError, ConflictError, QuarryError
from .markers import marker_options

Files: TypeAlias = dict[str, ObjectStat]
"""Objects by their paths within a folder."""

_NOTICE = ".removed"
_PART = re.compile(
    r"(?P<owner>((?P<rank>__\d+)_\d+\.)?save-[0-9a-f]{16})(?P<end>\.distcp|/.+|\.milestone|\.best-step-\d+|\.removed)"
)
"""A file of a save: a shard, a file in the callback's subfolder, a mark, or the notice for one of these."""
_SWEEP_TIMEOUT = 20.0
"""How long a save waits for the origin to delete leftovers. The cluster continues afterwards."""


def unique_name() -> str:
    """Returns the piece of a name that tells saves apart. It cannot come from `random`, which trainers seed."""
    return f"save-{secrets.token_hex(8)}"


def shard_name(stem: str) -> str:
    """Returns a new name for the shard that torch calls `__RANK_NUMBER.distcp`. `stem` is that without its suffix."""
    return f"{stem}.{unique_name()}{Rules.PART_SUFFIX}"


def notice_for(name: str) -> str | None:
    """The name of the notice that precedes the delete of a part. `None` unless a save gives such a name."""
    return match["owner"] + _NOTICE if (match := _PART.fullmatch(name)) else None


def is_notice(name: str) -> bool:
    return notice_for(name) == name


def leftovers_in(files: Files, used: Collection[str] = ()) -> Files:
    """The files of saves, without those that are `used` or belong to the marker of a single rank."""
    return {
        name: stat for name, stat in files.items() if notice_for(name) and name not in used and _rank(name) not in files
    }


def _rank(name: str) -> str | None:
    """The marker that a shard has if its rank has saved on its own."""
    return match["rank"] + Rules.METADATA if (match := _PART.fullmatch(name)) and match["rank"] else None


@dataclass(frozen=True)
class Saves:
    """The saves into the folder whose keys start with `prefix`. It goes on while the origin is away."""

    objects: Objects | AsyncObjects
    prefix: str
    timeout: float | None = None

    def create_once(self, options: PutOptions) -> PutOptions:
        """Returns the options of a put that ends in a conflict if it has overlooked an object of the origin."""
        return options | {"if_absent": True} if self.objects.overwrite else options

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
        # The cluster frees uploaded parts when it needs their room, and the origin may have a marker for them.
        doomed = [name for name, stat in leftovers.items() if stat.state != "uploaded" and not is_notice(name)]
        if not doomed:
            return False
        yield from self._put_notices(doomed)
        markers = yield from self._stats([Rules.METADATA, *{marker for name in doomed if (marker := _rank(name))}])
        if any(marker and marker.version != replaced for marker in markers):
            return False
        yield from self.sweep(doomed)
        return True

    def commit(
        self, name: str, content: bytes, parts: Sequence[ObjectStat], options: PutOptions, elapsed: float = 0.0
    ) -> Steps[Files]:
        """Puts the marker `name`, and returns the leftovers beside it. `elapsed` is the age of the stats in `parts`."""
        options = marker_options(options, parts, elapsed)
        marker = yield from handles.put(self.objects, self.prefix + name, content, **options)
        files = yield from self.files(Rules.parts_prefix(name) or "")
        used = {part.key.removeprefix(self.prefix): part for part in parts}
        # If another save is deleting our parts, or one is gone, the marker is taken back.
        if any(notice_for(part) in files for part in used) or not (yield from self._are_present(used)):
            with suppress(ConflictError):
                yield from handles.delete(
                    self.objects, marker.key, if_version=marker.version, cluster_only=True, timeout=self.timeout
                )
            raise ConflictError(f"files of {self._url} have expired, or another save has taken them for leftovers")
        return leftovers_in(files, used)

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

    def _stats(self, names: Collection[str]) -> Steps[list[ObjectStat | None]]:
        keys = [self.prefix + name for name in names]
        results = yield from step(self._cluster().stat_many(keys))
        return checked(keys, [ObjectStat(**result) if isinstance(result, dict) else result for result in results])

    def _are_present(self, parts: Mapping[str, ObjectStat]) -> Steps[bool]:
        found = yield from self._stats(parts)
        return [stat and stat.version for stat in found] == [part.version for part in parts.values()]

    def _put_notices(self, names: Collection[str]) -> Steps[None]:
        # A notice is empty, so it needs no room.
        notices = {self.prefix + notice: b"" for name in names if (notice := notice_for(name))}
        try:
            yield from handles.put_many(self.objects, notices, upload="never", timeout=self.timeout)
        except BatchError as error:
            if failures := [it for it in error.errors if not isinstance(it, AlreadyExistsError)]:
                raise failures[0] from None
