"""Reads of one version of an object: by range, in chunks, and as a file.

`Opened` reads ranges. A `Cursor` adds a position and a window, which here is the range that it has read ahead. The two
readers present a cursor as a file.
"""

import io
import operator
import os
from collections.abc import Iterator
from functools import cached_property
from typing import Any, Self

from .. import _native
from .._core.batches import Key, about
from .._core.buffers import Data, target
from .._core.calls import Steps, complete, complete_async, step
from .._native import PAGE_BYTES
from .._object_stat import ObjectStat
from ..errors import InvalidArgumentError

CHUNK_PAGES = 8
"""The pages of a stream's chunk, and of the longest read-ahead. They are fetched in parallel."""
WINDOW_BYTES_MIN = 256 << 10
"""The shortest read-ahead after a seek."""


class Opened:
    """An object as it was when opened."""

    def __init__(self, native: _native.Reader, key: Key) -> None:
        self._native = native
        self._key = key

    @cached_property
    def stat(self) -> ObjectStat:
        return ObjectStat(**self._native.stat())

    def clip(self, start: int, end: int | None) -> range:
        """Returns the part of a caller's range that the object has."""
        if operator.index(start) < 0 or (end is not None and operator.index(end) < start):
            with about(self._key):
                raise InvalidArgumentError(f"a range needs 0 <= start <= end, found start {start} and end {end}")
        return range(self._native.size())[start:end]

    def chunks(self, span: range) -> Iterator[range]:
        """Cuts `span` between pages, so that no page is fetched twice."""
        size = CHUNK_PAGES * PAGE_BYTES
        for start in range(span.start - span.start % PAGE_BYTES, span.stop, size) if span else ():
            yield range(max(start, span.start), min(start + size, span.stop))

    def read(self, span: range) -> Steps[bytes]:
        with about(self._key):
            data, call = self._native.read(span.start, len(span))
            yield from step(call)
        return data

    def read_into(self, span: range, buffer: Data) -> Steps[int]:
        with about(self._key):
            view, copy_back = target(buffer)
            if len(span) > view.nbytes:
                raise InvalidArgumentError(f"the buffer has {view.nbytes} bytes, but the range has {len(span)}")
            length = yield from step(self._native.read_into(span.start, view, len(span)))
            if copy_back:
                copy_back(length)
        return length


class Cursor:
    """A position in an object. Each read of the cluster costs round trips, so the cursor reads ahead of short ones."""

    def __init__(self, opened: Opened) -> None:
        self.opened = opened
        self.position = 0
        self._window = range(0)
        self._window_bytes = b""

    def seek(self, offset: int, whence: int) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self.position, os.SEEK_END: self.opened.stat.size}.get(whence)
        if base is None or (whence == os.SEEK_SET and offset < 0):
            raise InvalidArgumentError(f"cannot seek to {offset} with whence {whence}")
        # Like BytesIO. A zip reader seeks back from the end by more than a short object has.
        self.position = max(0, base + operator.index(offset))
        return self.position

    def read(self, size: int) -> Steps[bytes]:
        """Reads `size` bytes, or all if it is negative. The result is short only at the end."""
        span = self.opened.clip(self.position, None if size < 0 else self.position + size)
        if len(span) >= PAGE_BYTES:
            data = yield from self.opened.read(span)
            self.position += len(data)
            return data
        view = memoryview(bytearray(len(span)))
        done = 0
        while done < len(view):
            done += yield from self.read_some(view[done:])
        return view.tobytes()

    def read_some(self, view: memoryview) -> Steps[int]:
        """Fills the start of `view` from the window, or with one call."""
        span = self.opened.clip(self.position, self.position + len(view))
        if not span:
            return 0
        if span.start not in self._window and len(span) >= 2 * PAGE_BYTES:
            # The next read probably needs the rest of the last page, so that page goes through the window.
            length = yield from self.opened.read_into(range(span.start, span.stop - span.stop % PAGE_BYTES), view)
        else:
            if span.start not in self._window:
                yield from self._load(span)
            offset = span.start - self._window.start
            cached = memoryview(self._window_bytes)[offset : offset + len(span)]
            length = len(cached)
            view[:length] = cached
        self.position += length
        return length

    def release(self) -> None:
        self._window = range(0)
        self._window_bytes = b""

    def _load(self, span: range) -> Steps[None]:
        """Reads little after a seek. While reads are sequential, the window doubles and ends between pages."""
        if self._window and span.start == self._window.stop:
            end = span.start + min(max(2 * len(self._window), PAGE_BYTES), CHUNK_PAGES * PAGE_BYTES)
            end -= end % PAGE_BYTES
        else:
            end = max(span.stop, span.start + WINDOW_BYTES_MIN)
        window = self.opened.clip(span.start, end)
        self.release()
        self._window, self._window_bytes = window, (yield from self.opened.read(window))


class _Raw(io.RawIOBase):
    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        return self._cursor.seek(offset, whence)

    def readinto(self, buffer: Any, /) -> int:
        return complete(self._cursor.read_some(memoryview(buffer).cast("B")))

    def readall(self) -> bytes:
        return complete(self._cursor.read(-1))

    def close(self) -> None:
        self._cursor.release()
        super().close()


class ObjectReader(io.BufferedReader):
    """A seekable, read-only binary file. It keeps up to 32 MiB of the object.

    `Objects.open` returns one. It has the methods of `io.BufferedReader`, and never mixes two versions: a read may
    raise `ConflictError` once the object has been replaced.
    """

    stat: ObjectStat
    """The object's metadata when it was opened."""

    def __init__(self, opened: Opened) -> None:
        super().__init__(_Raw(Cursor(opened)))
        self.stat = opened.stat


class AsyncObjectReader:
    """`ObjectReader` for one asyncio task at a time."""

    stat: ObjectStat
    """See `ObjectReader.stat`."""

    def __init__(self, opened: Opened) -> None:
        self._cursor = Cursor(opened)
        self.stat = opened.stat

    async def read(self, size: int = -1, /) -> bytes:
        """Reads `size` bytes, by default all that follow. A failed or cancelled read keeps the position."""
        position = self._cursor.position
        try:
            return await complete_async(self._cursor.read(size))
        except BaseException:
            self._cursor.position = position
            raise

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Moves the position, and returns it."""
        return self._cursor.seek(offset, whence)

    def tell(self) -> int:
        """Returns the position."""
        return self._cursor.position

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._cursor.release()
