"""Keeps a call that stores a whole checkpoint from mixing it with the one that its target has.

The native `Rules` say which files change only after the old marker is retracted; see `overwrite.rs` in the crate
`quarry-checkpoint`. `examine` changes nothing, so that every refusal of a call precedes its first `retract`.
"""

import errno
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple, TypeAlias

from ..._core.buffers import Data, source
from ..._core.calls import Blocking, Steps, complete
from ..._native import Rules
from ..._objects import handles
from ..._objects.entry import Entry
from ..._objects.options import PutOptions, Terms, created_once
from ...errors import LostError
from . import _markers, _outage, _rules
from ._names import SAVED_SHARD, TORCH_SHARD, is_marker, parts_in
from ._plan import Plan


class Source(NamedTuple):
    """The bytes that a call is to store in one file."""

    size: int
    read: Callable[[range], Steps[bytes]]
    entry: Entry | None = None


OpenSource: TypeAlias = Callable[[str], Steps[Source]]


def open_file(path: str) -> Steps[Source]:
    def read(span: range) -> bytes:
        with open(path, "rb") as file:
            file.seek(span.start)
            return file.read(len(span))

    return Source((yield Blocking(partial(os.path.getsize, path))), lambda span: _in_thread(partial(read, span)))


def open_data(data: Data) -> Steps[Source]:
    view = source(data)
    yield from ()
    return Source(view.nbytes, lambda span: _in_thread(view[span.start : span.stop].tobytes))


def open_object(entry: Entry) -> Steps[Source]:
    opened = yield from entry.open()
    return Source(opened.stat.size, opened.read, entry)


def _in_thread(read: Callable[[], bytes]) -> Steps[bytes]:
    data: bytes = yield Blocking(read)
    return data


@dataclass
class Overwrite:
    """What a call must do about the place of one of its markers."""

    marker: Entry
    retraction: Literal["in_cluster", "in_origin"] | None = None
    replaces_save: bool = False
    """Whether the place has the marker of another save, whose files go afterwards."""
    conditions: dict[str, PutOptions] = field(default_factory=dict)
    """The options that keep puts from replacing a checkpoint that the call cannot see, by their paths."""

    def retract(self) -> Steps[None]:
        if not self.retraction:
            return
        if self.retraction == "in_origin":
            # This raises while the origin is away.
            yield from self.marker.parent.with_origin.is_folder()
        if (yield from _outage.delete(self.marker)) == "pending":
            raise _markers.pending_error(self.marker.path)
        _outage.note_marker(self.marker, exists=False)

    def commit(self) -> None:
        """A transaction calls this before it publishes the call's files."""
        complete(self.retract())

    def discard(self) -> None:
        pass


class Overwrites:
    """The markers that one call stores. It adds to the `conditions` of its plan."""

    def __init__(self, plan: Plan, open_source: OpenSource) -> None:
        self._plan = plan
        self._open_source = open_source
        self._sources = {target: source for source, target in plan.pairs}
        self._found: dict[str, Overwrite] = {}

    def examine(self, target: str, marker: Entry, put_options: Callable[[], PutOptions]) -> Steps[None]:
        if marker.objects.overwrite and (parts := self._plan.parts[target]):
            # An invalid option must not cost the target its marker.
            marker.objects._native.with_options(Terms(**put_options()))
            by_key = {path.partition("/")[2]: self._sources[path] for path in [target, *sorted(parts)]}
            self._found[target] = yield from _examine(marker, by_key, self._open_source)

    def outermost_first(self) -> Iterator[Overwrite]:
        for _, target in reversed(self._plan.markers):
            if overwrite := self._found.get(target):
                self._plan.conditions |= overwrite.conditions
                yield overwrite

    async def remove_replaced_files(self) -> None:
        kept = {target.partition("/")[2] for target in self._sources}
        await _rules.finish_in_background(
            _rules.remove_unused_files(it.marker, kept, is_overwritten=not it.retraction, is_save=False)
            for it in self._found.values()
            if it.replaces_save
        )


def _examine(marker: Entry, sources: dict[str, str], open_source: OpenSource) -> Steps[Overwrite]:
    """`sources` has the source of `marker`, and of each file that the call stores beside it, by their keys."""
    was_unseen = _markers.is_origin_unseen(marker)
    old = yield from _outage.stat_for_write(marker)
    if not old and not was_unseen and not _markers.is_origin_unseen(marker):
        return Overwrite(marker)

    new = yield from open_source(sources[marker.key])
    content = yield from new.read(range(new.size))
    if not old:
        # Shards get their conditions one by one.
        keys = [key for key in sources if not SAVED_SHARD.fullmatch(marker.at_key(key).name)]
        is_exposed = Rules.covers_folder(marker.key) and not parts_in(content)
        return Overwrite(marker, conditions=(yield from _conditions(marker, keys)) if is_exposed else {})

    names = {key: key.removeprefix(marker.parent.prefix) for key in sources if key != marker.key}
    if is_marker(marker.key) and any(map(TORCH_SHARD.fullmatch, names.values())):
        raise _markers.complete_error(marker)
    old_content, named = yield from _read_marker(marker)
    overwrite = Overwrite(marker, replaces_save=content != old_content)
    for key in Rules.guarded_by(marker.key, named, [*names]):
        if (yield from _changes(marker.at_key(key), open_source(sources[key]), is_named=bool(named))):
            retraction = Rules.retraction(old, takes_hidden=bool(marker.objects.origin))
            if retraction == "refused":
                raise FileExistsError(errno.EEXIST, "Quarry does not replace another program's object", marker.path)
            yield from _check_whole(marker, new, content, sources, open_source)
            overwrite.retraction = retraction
            break
    return overwrite


def _conditions(marker: Entry, keys: list[str]) -> Steps[dict[str, PutOptions]]:
    versions = {stat.key: stat.version for stat in (yield from marker.parent.records())}
    return {
        marker.at_key(key).path: PutOptions(if_version=versions[key]) if key in versions else created_once({})
        for key in keys
    }


def _read_marker(marker: Entry) -> Steps[tuple[bytes, set[str]]]:
    """Returns its bytes, and the keys that these or its list name."""
    with marker.errors():
        named = {key for key, _ in (yield from handles.named_by(marker.objects, marker.key)) or ()}
        try:
            content = (yield from handles.get(marker.objects, marker.key)) or b""
        except LostError:
            content = b""
    return content, named | {marker.sibling(name).key for name in parts_in(content)}


def _changes(part: Entry, opening: Steps[Source], is_named: bool) -> Steps[bool]:
    """Whether the call gives the marker above `part` other bytes than it has."""
    if not (yield from _outage.stat_for_write(part)):
        return is_named
    new = yield from opening
    try:
        old = yield from part.open()
        if old.stat.size != new.size:
            return True
        for span in old.chunks(range(new.size)):
            if (yield from old.read(span)) != (yield from new.read(span)):
                return True
    except LostError:
        return True
    return False


def _check_whole(
    marker: Entry, new: Source, content: bytes, sources: dict[str, str], open_source: OpenSource
) -> Steps[None]:
    """Raises if the new marker would be refused, so that a broken source does not cost the target its checkpoint."""
    if not is_marker(marker.key):
        return
    if new.entry:
        yield from _markers.check_source(new.entry)
    lengths = _markers.required_lengths(marker, content)
    yield from _markers.find_parts(marker, lengths.keys() - sources.keys())
    for key in lengths.keys() & sources.keys():
        if (yield from open_source(sources[key])).size < lengths[key]:
            raise FileNotFoundError(errno.ENOENT, f"{marker.name} names a rank file that is truncated", sources[key])
