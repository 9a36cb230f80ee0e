"""The puts of the file system.

The file system writes through this module. An `Entry` is one of its paths. Most files are a plain put, but those of a
PyTorch checkpoint follow rules. Its shards are the `.distcp` files with the tensors. Its marker is `.metadata`, which
makes it count as complete, and so may appear only when all shards exist. These files arrive in three ways:

- Torch saves them: it writes the shards, then `.metadata.tmp`, and renames that to `.metadata`. See `_saves`.
- In the `Order` "markers last", one call copies the shards first. `_markers` refuses a marker that lacks one.
- In the `Order` "any", separate calls copy them. `_copies` holds an early marker back until the last shard arrives.
"""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Self

from ..._core.buffers import Data, source
from ..._core.calls import Blocking, Steps
from ..._native import Rules
from ..._object_stat import ObjectStat
from ..._objects import handles
from ..._objects.entry import Entry
from ..._objects.options import PutOptions, replaces_nothing
from ..._objects.writer import Put
from . import _copies, _markers, _outage, _saves
from ._markers import NO_PARTS, Parts
from ._names import DRAFT, METADATA, TORCH_SHARD, is_marker, is_shard
from ._plan import Order, Plan


def _prepare(entry: Entry, options: PutOptions, order: Order) -> Steps[PutOptions]:
    """Returns the options for the put of a file.

    For a file of a checkpoint, it first refuses a folder that is complete, and deletes the leftover of a failed copy.
    """
    entry.check_key()
    if order == "any" and (is_shard(entry.name) or entry.name == METADATA):
        return (yield from _copies.prepare(entry, options))
    return (yield from _markers.prepare(entry, options))


def _conclude(entry: Entry, options: PutOptions, order: Order) -> Steps[None]:
    """After the put of a shard, publishes a marker that was waiting only for that shard.

    `options` apply to the marker, so they are the caller's and not the shard's from `_prepare`.
    """
    if order == "any" and is_shard(entry.name):
        yield from _copies.add_shard(entry, options)


def put(entry: Entry, data: Data, options: PutOptions) -> Steps[None]:
    """Stores bytes for fsspec's `pipe`, which writes its markers last."""
    if is_marker(entry.key):
        yield from _markers.put_marker(entry, bytes(source(data)), options)
        return
    prepared = yield from _prepare(entry, options, "markers last")
    with entry.errors():
        yield from handles.put(entry.objects, entry.key, data, **prepared)
    # Another call may still have left a marker waiting for this shard.
    yield from _conclude(entry, options, "any")


def put_file(entry: Entry, path: str, options: PutOptions, plan: Plan) -> Steps[None]:
    """Stores the local file `path`, which is one of `plan`."""
    order = plan.order
    if is_marker(entry.key):
        content = yield Blocking(Path(path).read_bytes)
        draft = yield from Draft.begin(entry, options, order, Parts(beside=plan.keys_beside(entry.path)))
        yield from draft.write(content)
        yield from draft.publish()
        return
    prepared = yield from _prepare(entry, options, order)
    with entry.errors():
        yield from handles.put_file(entry.objects, entry.key, path, **prepared)
    yield from _conclude(entry, options, order)


class Draft:
    """A file that is being written, and is not yet visible.

    Its bytes normally stream into an open put. Those of a marker are gathered in memory, because its put must name the
    shards, and only its bytes say which those are.
    """

    def __init__(self, entry: Entry, sink: Put | bytearray, end: Callable[[bytes], Steps[object]] | None) -> None:
        """`publish` calls `end` last, with the gathered bytes, or with empty ones if `sink` is a put."""
        self.entry = entry
        self._sink = sink
        self._end = end

    @classmethod
    def begin(cls, entry: Entry, options: PutOptions, order: Order, parts: Parts = NO_PARTS) -> Steps[Self]:
        """Starts a file. If it is a marker, it also names the keys in `parts`."""
        prepared = yield from _prepare(entry, options, order)
        if order == "any" and entry.name == METADATA:
            return cls(entry, bytearray(), lambda content: _copies.put_marker(entry, content, options, parts))
        if is_marker(entry.key):
            # The marker's put starts only at the end, so an existing file is refused here.
            is_exclusive = replaces_nothing(options) or not entry.objects.overwrite
            if is_exclusive and (yield from _outage.stat_for_write(entry)):
                raise FileExistsError(errno.EEXIST, "the object exists", entry.path)
            return cls(entry, bytearray(), lambda content: _markers.put_marker(entry, content, options, parts))
        return cls(entry, (yield from _create(entry, prepared)), lambda _: _conclude(entry, options, order))

    @classmethod
    def begin_copy(
        cls, source: Entry, stat: ObjectStat, target: Entry, options: PutOptions, plan: Plan | None
    ) -> Steps[Self]:
        """Starts the copy of an object. `plan` has the call's other files, if the caller copies the markers last."""
        # The copy of a marker names the copies of its parts. It keeps the time of its save, which orders a run.
        parts = NO_PARTS
        if is_marker(source.key) and is_marker(target.key):
            listed = yield from _markers.copied_parts(source, target, plan.targets if plan else {})
            parts = Parts(listed, plan.keys_beside(target.path) if plan else ())
            if stat.modified and Rules.is_marker_by_name(target.key):
                metadata = dict(options.get("metadata") or {})
                options = options | {"metadata": Rules.with_save_time(metadata, stat.modified)}
        return (yield from cls.begin(target, options, "markers last" if plan else "any", parts))

    @classmethod
    def begin_for_torch(cls, entry: Entry, options: PutOptions, may_replace: bool) -> Steps[Self]:
        """Starts a file of a save of torch. With `may_replace`, the save may replace a complete checkpoint."""
        if DRAFT.fullmatch(entry.name):
            return cls(entry, bytearray(), lambda content: _saves.put_draft(entry, content, options, may_replace))
        if not TORCH_SHARD.fullmatch(entry.name):
            return (yield from cls.begin(entry, options, "markers last"))
        # No shard waits for its upload. The marker is uploaded after the shards, so its wait covers them.
        _saves.check_wait(entry, options)
        entry, options = yield from _saves.prepare_shard(entry, options | {"wait_for_origin": None}, may_replace)
        return cls(entry, (yield from _create(entry, options)), None)

    def write(self, data: Data) -> Steps[None]:
        if isinstance(self._sink, bytearray):
            self._sink += source(data)
        else:
            with self.entry.errors():
                yield from self._sink.write(data)

    def publish(self) -> Steps[None]:
        if isinstance(self._sink, Put):
            with self.entry.errors():
                yield from self._sink.finish()
        if self._end:
            yield from self._end(b"" if isinstance(self._sink, Put) else bytes(self._sink))

    def abort(self) -> None:
        """Does nothing after `publish`."""
        if isinstance(self._sink, Put):
            self._sink.end("aborted")


def _create(entry: Entry, options: PutOptions) -> Steps[Put]:
    with entry.errors():
        return (yield from entry.objects._create(entry.key, options))
