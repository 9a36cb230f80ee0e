"""Puts, and files that publish their object whole or not at all."""

import errno
import io
import os
import sys
import warnings
from typing import Any, Literal, Self

from .._core.buffers import Data, source
from .._core.calls import Steps, complete
from .._objects import handles
from .._objects.options import PutOptions
from .._objects.writer import Put
from . import _checkpoints
from ._entry import Entry

BUFFER_BYTES = 256 << 10
"""A file gathers shorter writes, because each call of the client costs a switch of threads."""


def prepare(entry: Entry, options: PutOptions) -> Steps[PutOptions]:
    if not entry.key:
        raise IsADirectoryError(errno.EISDIR, "a namespace is a folder", entry.path)
    return (yield from _checkpoints.prepare(entry, options))


def put(entry: Entry, data: Data, options: PutOptions) -> Steps[None]:
    options = yield from prepare(entry, options)
    with entry.errors():
        if _checkpoints.is_marker(entry.key) and (parts := (yield from _checkpoints.parts(entry, bytes(source(data))))):
            options = options | {"after": parts}
        yield from handles.put(entry.objects, entry.key, data, **options)


class Draft:
    """An open put. A checkpoint's marker (`.metadata`) waits in memory instead: its options depend on its bytes."""

    def __init__(self, entry: Entry, options: PutOptions, sink: Put | bytearray) -> None:
        self._entry, self._options, self._sink = entry, options, sink

    @classmethod
    def begin(cls, entry: Entry, options: PutOptions) -> Steps[Self]:
        if _checkpoints.is_marker(entry.key):
            if (options.get("if_absent") or not entry.objects.overwrite) and (yield from entry.stat()):
                raise FileExistsError(errno.EEXIST, "the object exists", entry.path)
            return cls(entry, options, bytearray())
        options = yield from prepare(entry, options)
        with entry.errors():
            return cls(entry, options, (yield from entry.objects._create(entry.key, options)))

    def write(self, data: Data) -> Steps[None]:
        if isinstance(self._sink, bytearray):
            self._sink += source(data)
        else:
            with self._entry.errors():
                yield from self._sink.write(data)

    def publish(self) -> Steps[None]:
        if isinstance(self._sink, bytearray):
            yield from put(self._entry, self._sink, self._options)
        else:
            with self._entry.errors():
                yield from self._sink.finish()

    def abort(self) -> None:
        """Does nothing after `publish`."""
        if isinstance(self._sink, Put):
            self._sink.end("aborted")


class WriteFile(io.BufferedIOBase):
    """Publishes at the end of its `with` block, at `close`, or with its transaction. An exception discards it."""

    mode = "wb"
    # "written" is closed but not yet committed. The default applies if `__init__` raises.
    _state: Literal["open", "written", "published", "discarded", "failed"] = "discarded"

    def __init__(self, fs: Any, entry: Entry, options: PutOptions, autocommit: bool) -> None:
        self.fs, self.path, self.autocommit = fs, entry.path, autocommit
        self._draft = complete(Draft.begin(entry, options))
        self._buffer = bytearray()
        self._size = 0
        self._is_in_block = False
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
        if self.closed:
            return
        # Text wrappers and `fsspec.open` end their blocks by `close`, also on an exception.
        if sys.exception() not in (None, self._handled_at_open):
            message = f"{self.path} is discarded, because it was closed during an exception; commit() would publish it"
            self.discard()
            warnings.warn(message, RuntimeWarning, stacklevel=2)
            return
        self._state = "written"
        if self.autocommit and not self._is_in_block:
            self.commit()

    def commit(self) -> None:
        """Publishes the object, unless it is discarded."""
        if self._state == "failed":
            raise OSError(errno.EIO, "an earlier write has failed", self.path)
        if self._state in ("open", "written"):
            self._send(None)
            self._state = "failed"  # Stays if the publish raises.
            complete(self._draft.publish())
            self._state = "published"

    def discard(self) -> None:
        """Drops the bytes, unless the object is published."""
        if self._state != "published":
            self._state = "discarded"
            self._draft.abort()

    def _send(self, view: memoryview | None) -> None:
        try:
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
        if self._state == "open" and self._pid == os.getpid():
            warnings.warn(f"{self.path} is discarded, because it was never closed", RuntimeWarning, stacklevel=1)


class CompressedFile(io.BufferedIOBase):
    """Closes a compressor and then its file. fsspec leaves the latter to garbage collection."""

    def __init__(self, compressor: Any, file: WriteFile) -> None:
        self._compressor, self._file = compressor, file

    @property
    def closed(self) -> bool:
        return self._file.closed

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        return int(self._compressor.write(data))

    def flush(self) -> None:
        """Does nothing, like the file's."""

    def close(self) -> None:
        try:
            self._compressor.close()
        finally:
            self._file.close()

    def __del__(self) -> None:
        """See `WriteFile.__del__`."""
