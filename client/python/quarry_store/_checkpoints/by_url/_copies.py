"""Checkpoints that are copied file by file, in any order and by any number of processes, as pyarrow and Ray do.

A `.metadata` whose shards are missing waits in the cluster under another name. Its writer stores it and then looks for
the shards, and the writer of a shard stores that and then looks for it. So the last one sees all, and puts the marker.

A shard here is a `.distcp` file of tensors, and the marker is `.metadata` under its real name.
"""

import atexit
import errno
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, TypeVar

from ..._core.calls import Blocking, Steps, complete
from ..._object_stat import ObjectStat
from ..._objects import handles
from ..._objects.entry import Entry, Memory
from ..._objects.options import PutOptions, created_once, replaces_nothing
from ...errors import ConflictError, QuarryError
from . import _markers, _outage
from ._names import METADATA, WAITING, parts_in

T = TypeVar("T")

_logger = logging.getLogger("quarry_store")


class _Missing(NamedTuple):
    """The shards that a waiting `.metadata` names, and that this process has not yet seen."""

    metadata_version: str | None
    shards: list[str]


@dataclass
class _Copy:
    """This process's share of the copy into one folder."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    written: set[str] = field(default_factory=set)
    """The names of the files that the current attempt has begun to write."""
    published: str | None = None
    """The version of the marker, if this process has put it."""
    waiting: Entry | None = None
    """The `.metadata` that this process has left waiting."""
    missing: _Missing | None = None

    def exclusively(self, steps: Steps[T]) -> Steps[T]:
        # A blocking acquire could not be cancelled. The wait ends, since every call under the lock has a deadline.
        while not self.lock.acquire(blocking=False):
            yield Blocking(partial(time.sleep, 0.005))
        try:
            return (yield from steps)
        finally:
            self.lock.release()


_copies: Memory[_Copy] = Memory()


def _copy_of(entry: Entry) -> _Copy:
    return _copies.get_or_set(entry.parent, _Copy())


def prepare(entry: Entry, options: PutOptions) -> Steps[PutOptions]:
    """Like `_markers.prepare`, for a shard or `.metadata`."""
    copy = _copy_of(entry)
    marker = entry.sibling(METADATA)

    def steps() -> Steps[PutOptions]:
        # The published marker names a leftover of an earlier attempt, and the right file comes only now.
        if copy.published and entry.name not in copy.written:
            yield from _withdraw(marker, copy)
        if entry.name == METADATA:
            yield from _refuse_second_marker(marker, options)
        prepared = yield from _markers.prepare(entry, options)
        # A name that comes again begins another attempt.
        if entry.name in copy.written:
            copy.written.clear()
        copy.written.add(entry.name)
        return prepared

    return (yield from copy.exclusively(steps()))


def put_marker(marker: Entry, content: bytes, options: PutOptions, others: _markers.Parts) -> Steps[None]:
    """Like `_markers.put_marker`, but lets the marker wait for the shards that `content` refers to."""
    copy = _copy_of(marker)

    def steps() -> Steps[None]:
        yield from drop_waiting(marker)
        copy.waiting = None
        try:
            copy.published = (yield from _markers.put_marker(marker, content, options, others)).version
        except FileNotFoundError as error:
            if error.filename not in {marker.sibling(name).path for name in parts_in(content)}:
                raise
            yield from _leave_waiting(marker, content, options, copy)
            yield from _publish_if_complete(marker, options, copy)

    yield from copy.exclusively(steps())


def add_shard(shard: Entry, options: PutOptions) -> Steps[None]:
    """Puts the marker that has waited, if `shard` was the last that it lacked."""
    copy = _copy_of(shard)
    yield from copy.exclusively(_publish_if_complete(shard.sibling(METADATA), options, copy))


def drop_waiting(sibling: Entry) -> Steps[None]:
    waiting = sibling.sibling(WAITING).in_cluster
    if (yield from waiting.stat()):
        yield from waiting.delete()


def _refuse_second_marker(marker: Entry, options: PutOptions) -> Steps[None]:
    if not (yield from _outage.stat_for_write(marker)):
        return
    if replaces_nothing(options) or not marker.objects.overwrite:
        raise FileExistsError(errno.EEXIST, "the object exists", marker.path)
    # The shards that follow are refused, so the old ones would be left under another checkpoint's `.metadata`.
    if parts_in((yield from handles.get(marker.objects, marker.key)) or b""):
        raise _markers.complete_error(marker)


def _leave_waiting(marker: Entry, content: bytes, options: PutOptions, copy: _Copy) -> Steps[None]:
    own = PutOptions(upload="never", content_type=options.get("content_type"), metadata=options.get("metadata"))
    with marker.errors():
        yield from handles.put(marker.objects, marker.sibling(WAITING).key, content, **own)
    copy.waiting = marker.sibling(WAITING).in_cluster


def _publish_if_complete(marker: Entry, options: PutOptions, copy: _Copy) -> Steps[None]:
    """Turns a waiting `.metadata` into the marker, if all shards that it refers to exist."""
    waiting = marker.sibling(WAITING).in_cluster
    if not (stat := (yield from waiting.stat())):
        return
    if copy.missing is None or copy.missing.metadata_version != stat.version:
        copy.missing = _Missing(stat.version, [*parts_in((yield from _read(waiting, stat)))])
    # Each shard is found once, so the work grows with their number and not with its square.
    missing = copy.missing.shards
    while missing:
        if not (yield from _outage.stat_for_write(marker.sibling(missing[-1]))):
            return
        missing.pop()
    copy.missing = None
    if not (content := (yield from _read(waiting, stat))):
        return
    options = created_once(options | {"content_type": stat.content_type, "metadata": stat.metadata})
    options["expected_length"] = options["if_version"] = None
    try:
        copy.published = (yield from _markers.put_marker(marker, content, options)).version
    except FileNotFoundError:
        # A shard is being replaced, and its writer comes here again.
        return
    except FileExistsError:
        # Another process may have published the same marker first.
        if (yield from handles.get(marker.objects, marker.key)) != content:
            raise
    with suppress(ConflictError):
        yield from waiting.delete(stat)
    copy.waiting = None


def _read(entry: Entry, stat: ObjectStat) -> Steps[bytes]:
    """Returns no bytes if another process has removed or replaced the object since `stat`."""
    with suppress(FileNotFoundError, ConflictError):
        opened = yield from entry.open()
        if opened.stat.version == stat.version:
            return (yield from opened.read(range(stat.size)))
    return b""


def _withdraw(marker: Entry, copy: _Copy) -> Steps[None]:
    """Turns the marker that this process has published back into a waiting `.metadata`."""
    stat = yield from marker.in_cluster.stat()
    if stat and stat.version == copy.published and (content := (yield from _read(marker, stat))):
        yield from drop_waiting(marker)
        yield from marker.delete(stat)
        options = PutOptions(content_type=stat.content_type, metadata=stat.metadata)
        yield from _leave_waiting(marker, content, options, copy)
    copy.published = None


@atexit.register
def _report_waiting() -> None:
    for copy in _copies.values():
        if copy.waiting:
            # Without an answer it is unknown whether another process has completed the copy.
            with suppress(QuarryError, OSError):
                if not complete(copy.waiting.stat()):
                    continue
            _logger.warning("%s is not a checkpoint yet: its .metadata waits for rank files", copy.waiting.parent.path)
