"""Puts, and files that publish their object whole or not at all.

The file system writes through this module. An `Entry` is one of its paths. Most files are a plain put, but those of a
PyTorch checkpoint follow rules. Its shards are the `.distcp` files with the tensors. Its marker is `.metadata`, which
makes it count as complete, and so may appear only when all shards exist. These files arrive in three ways:

- Torch saves them: it writes the shards, then `.metadata.tmp`, and renames that to `.metadata`. See `_saves`.
- In the `Order` "markers last", one call copies the shards first. `_markers` refuses a marker that lacks one.
- In the `Order` "any", separate calls copy them. `_copies` holds an early marker back until the last shard arrives.
"""

import errno
import io
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, Self

from .._checkpoints.by_url import _copies, _markers, _outage, _saves
from .._checkpoints.by_url._markers import NO_PARTS, Parts
from .._checkpoints.by_url._names import DRAFT, METADATA, TORCH_SHARD, is_marker, is_shard
from .._core.buffers import Data, source
from .._core.calls import Blocking, Steps, complete
from .._objects import handles
from .._objects.entry import Entry
from .._objects.options import PutOptions
from .._objects.writer import Put
from ._callers import Caller, is_leaving_block, reported_to_trainer
from ._plan import Order

BUFFER_BYTES = 256 << 10
"""A file gathers shorter writes, because each call of the client costs a switch of threads."""
APPEND_BYTES_MAX = 64 << 20

_logger = logging.getLogger("quarry_store")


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


def put_file(entry: Entry, path: str, options: PutOptions, order: Order, parts: Parts) -> Steps[None]:
    """Stores the local file `path`. If it is a marker, it also names the keys in `parts`."""
    if is_marker(entry.key):
        content = yield Blocking(Path(path).read_bytes)
        draft = yield from Draft.begin(entry, options, order, parts)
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
            is_exclusive = options.get("if_absent") or not entry.objects.overwrite
            if is_exclusive and (yield from _outage.stat_for_write(entry)):
                raise FileExistsError(errno.EEXIST, "the object exists", entry.path)
            return cls(entry, bytearray(), lambda content: _markers.put_marker(entry, content, options, parts))
        return cls(entry, (yield from _create(entry, prepared)), lambda _: _conclude(entry, options, order))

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


def read_for_append(entry: Entry, options: PutOptions) -> Steps[tuple[bytes, PutOptions]]:
    """Returns the object's bytes, and the options of a put that replaces exactly those."""
    entry.check_key()
    if not entry.objects.overwrite:
        raise NotImplementedError(f"appending replaces the object, so {entry.objects.name} needs the option overwrite")
    # Even with `cluster_only`, since the put would replace what only the origin has.
    if not (yield from entry.with_origin.stat()):
        return b"", options | {"if_absent": True}
    opened = yield from entry.open()
    stat = opened.stat
    if stat.size > APPEND_BYTES_MAX:
        message = f"appending copies the whole object, so it is limited to objects of {APPEND_BYTES_MAX >> 20} MiB"
        raise OSError(errno.EFBIG, message, entry.path)
    if stat.version is None:
        raise PermissionError(errno.EPERM, "Quarry does not replace another program's object", entry.path)
    kept = PutOptions(content_type=stat.content_type, metadata=stat.metadata)
    with entry.errors():
        return (yield from opened.read(range(stat.size))), kept | options | {"if_version": stat.version}


class WriteFile(io.BufferedIOBase):
    """Publishes at the end of its `with` block, at `close`, or with its transaction.

    A file that may be partial is discarded: if an exception leaves its block, if it is closed while an exception is
    handled, which then raises, or if it is never closed.
    """

    mode = "wb"
    # "written" is closed but not yet committed. The default applies if `__init__` raises.
    _state: Literal["open", "written", "published", "discarded", "failed"] = "discarded"

    def __init__(self, fs: Any, draft: Draft, caller: Caller, autocommit: bool, start: bytes = b"") -> None:
        self.fs = fs
        self.path = draft.entry.path
        self.autocommit = autocommit
        self._draft = draft
        self._caller = caller
        self._buffer = bytearray(start)
        self._size = len(start)
        self._is_in_block = False
        self._is_abandoned = False
        # A file may be opened inside an `except` block. That earlier exception must not make `close` discard it.
        self._handled_at_open = sys.exception()
        self._pid = os.getpid()
        self._state = "open"

    @property
    def closed(self) -> bool:
        return self._state != "open"

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, data: Any, /) -> int:
        if self.closed:
            raise ValueError(f"the file {self.path} is closed")
        view = source(data)
        if len(self._buffer) + view.nbytes <= BUFFER_BYTES:
            self._buffer += view
        else:
            self._send(view)
        self._size += view.nbytes
        return view.nbytes

    def flush(self) -> None:
        """Does nothing: no byte is readable or durable before the object is published."""

    def close(self) -> None:
        handled = sys.exception()
        if handled is self._handled_at_open:
            handled = None
        # After a failed write, the exception that is being handled says more than another one would.
        if self.closed and (self._state != "failed" or handled):
            return
        if self._is_abandoned and not self._is_in_block:
            self._abandon()
        elif handled and is_leaving_block(handled):
            # Text wrappers, `fsspec.open` and pandas end their blocks by `close`. The block's exception must stay.
            _logger.warning("%s is discarded, because %s ended its block", self.path, type(handled).__name__)
            self.discard()
            if self._is_in_block:
                # The file's own block may go on, and must not end as if it had published.
                self._state = "failed"
        else:
            try:
                self._close(handled)
            except Exception as error:
                # pyarrow ignores an error of `close`.
                _logger.error("Closing %s failed: %s", self.path, error)
                raise

    def _close(self, handled: BaseException | None) -> None:
        self._check_not_failed()
        # A handler that saves its results looks like a `finally` that cleans up after half a file.
        if handled and not self._is_in_block:
            self.discard()
            cause = f"it was closed during {type(handled).__name__} and may be partial"
            advice = "close a whole file after the `except` or `finally`"
            raise OSError(errno.ECANCELED, f"the file is discarded, because {cause}; {advice}", self.path)
        self._state = "written"
        if self.autocommit and not self._is_in_block:
            self.commit()

    def _check_not_failed(self) -> None:
        if self._state == "failed":
            raise OSError(errno.EIO, "the file is not published, because an earlier write has failed", self.path)

    def commit(self) -> None:
        """Publishes the object, unless it is discarded."""
        self._check_not_failed()
        if self._state in ("open", "written"):
            self._send(None)
            self._state = "failed"  # Stays if the publish raises.
            with reported_to_trainer(self._caller, self.path):
                complete(self._draft.publish())
            self._state = "published"

    def discard(self) -> None:
        """Drops the bytes, unless the object is published."""
        if self._state != "published":
            self._state = "discarded"
            self._draft.abort()

    def _send(self, view: memoryview | None) -> None:
        try:
            with reported_to_trainer(self._caller, self.path):
                if self._buffer:
                    complete(self._draft.write(self._buffer))
                if view is not None:
                    complete(self._draft.write(view))
        except BaseException:
            self._state = "failed"
            self._draft.abort()
            raise
        self._buffer = bytearray()

    def __enter__(self) -> Self:
        self._is_in_block = True
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        if kind is not None:
            self.discard()
        elif self.autocommit:
            self.commit()
        elif self._state == "open":
            self._state = "written"

    def __del__(self) -> None:
        """Replaces the base class's `close`, which would publish an incomplete object. The native writer aborts."""
        if self._state == "open":
            self._abandon()

    def _dealloc_warn(self, wrapper: object) -> None:
        """The wrappers of `io` call this before `close` if they are collected without having been closed."""
        self._is_abandoned = True

    def _abandon(self) -> None:
        self._state = "discarded"
        if self._pid == os.getpid():
            _logger.error("%s is discarded, because it was never closed", self.path)
