"""Puts that receive their bytes in pieces. The object appears whole or not at all."""

import io
from typing import Any, Literal, Self

from .. import _native
from .._core.batches import Key, about
from .._core.buffers import Data, source
from .._core.calls import Steps, complete, complete_async, step
from .._object_stat import ObjectStat
from ..errors import ClosedError


class Put:
    """An open put. A write that fails for any reason aborts it."""

    def __init__(self, native: _native.Writer, key: Key) -> None:
        self._native = native
        self._key = key
        self.state: Literal["open", "finished", "aborted", "failed"] = "open"
        self.size = 0
        self.stat: ObjectStat | None = None

    def write(self, data: Data) -> Steps[int]:
        with about(self._key):
            self._check_open()
            try:
                length = yield from step(self._native.write(source(data)))
            except BaseException:
                self.end("failed")
                raise
        self.size += length
        return length

    def write_page(self, number: int, data: memoryview) -> Steps[int]:
        """Stores one page and waits until it is durable. Threads may call it at once, in place of `write`."""
        with about(self._key):
            return (yield from step(self._native.write_page(number, data)))

    def finish(self) -> Steps[ObjectStat]:
        if self.stat is None:
            with about(self._key):
                self._check_open()
                try:
                    self.stat = ObjectStat(**(yield from step(self._native.finish())))
                finally:
                    self.end("finished" if self.stat else "failed")
        return self.stat

    def leave(self, has_failed: bool) -> Steps[None]:
        """Ends a `with` block. If the block swallowed the error of a write, this raises."""
        if has_failed:
            self.end("aborted")
        elif self.state != "aborted":
            yield from self.finish()

    def end(self, state: Literal["finished", "aborted", "failed"]) -> None:
        """Records how an open put has ended, and releases the native writer. A published object stays."""
        if self.state == "open":
            self.state = state
            self._native.abort()

    def _check_open(self) -> None:
        if self.state != "open":
            causes = {"finished": "is finished", "aborted": "was aborted", "failed": "ended with an earlier error"}
            raise ClosedError(f"the put {causes[self.state]}")


class _Base:
    _put: Put

    @property
    def stat(self) -> ObjectStat | None:
        """The object's metadata, once it is published."""
        return self._put.stat

    def tell(self) -> int:
        """Returns the number of bytes written."""
        return self._put.size

    def abort(self) -> None:
        """Discards the bytes without waiting. Does nothing after the object is published."""
        self._put.end("aborted")


class ObjectWriter(_Base, io.BufferedIOBase):
    """A write-only binary file. Its `with` block publishes the object, or discards it on an exception.

    `Objects.create` returns one. A failed write or garbage collection also discards the object.
    """

    def __init__(self, put: Put) -> None:
        self._put = put
        self._is_in_block = False

    def write(self, data: Any, /) -> int:
        """Appends bytes, an array or a tensor, which the caller may change afterwards."""
        return complete(self._put.write(data))

    def finish(self) -> ObjectStat:
        """Publishes the object."""
        return complete(self._put.finish())

    def close(self) -> None:
        """Publishes the object, except inside its `with` block: wrappers also close their file on an exception."""
        if not self._is_in_block and not self.closed:
            self.finish()

    @property
    def closed(self) -> bool:
        """Whether the put is published, aborted or has failed. A write then raises `ClosedError`."""
        return self._put.state != "open"

    def writable(self) -> bool:
        """Returns `True`."""
        return True

    def flush(self) -> None:
        """Does nothing: no byte is readable or durable before the object is published."""

    def __enter__(self) -> Self:
        self._is_in_block = True
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        complete(self._put.leave(kind is not None))

    def __del__(self) -> None:
        """Replaces the base class's `close`, which would publish an incomplete object. The native writer aborts."""


class AsyncObjectWriter(_Base):
    """`ObjectWriter` for asyncio. Cancelling a write aborts the put."""

    def __init__(self, put: Put) -> None:
        self._put = put

    async def write(self, data: Data, /) -> int:
        """See `ObjectWriter.write`."""
        return await complete_async(self._put.write(data))

    async def finish(self) -> ObjectStat:
        """See `ObjectWriter.finish`."""
        return await complete_async(self._put.finish())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *exception: object) -> None:
        await complete_async(self._put.leave(kind is not None))
