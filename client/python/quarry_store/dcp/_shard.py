"""The object of one rank. Whole pages go straight from the tensors' memory to the client, which avoids a copy.

`QuarryWriter` appends a rank's tensors to this checkpoint shard. Shorter pieces are gathered in buffers of one page,
and threads send the pages in parallel.
"""

from collections import deque
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple, Self

import torch

from .._checkpoints.folder import Folder
from .._core import device
from .._core.buffers import shared
from .._core.calls import complete
from .._core.workers import Workers
from .._native import PAGE_BYTES
from .._object_stat import ObjectStat
from .._objects.options import PutOptions
from . import _format

_PAGES_IN_FLIGHT = 16
"""The client sends this many pages at once. Its frames for them take 64 MiB."""
_BUFFERS_MAX = 8
"""The buffers for pages that do not lie within one plain tensor."""


class _PageWrite(NamedTuple):
    future: Future[int]
    buffer_to_reuse: memoryview | None


class Shard:
    """An open put. Leaving the `with` block before `finish` aborts it."""

    def __init__(self, folder: Folder, name: str, options: PutOptions) -> None:
        self.size = 0
        self._put = complete(folder.objects._create(folder.key(name), options))
        self._threads = Workers(_PAGES_IN_FLIGHT, "quarry-save")
        self._in_flight: deque[_PageWrite] = deque()
        self._free: list[memoryview] = []
        self._buffer_count = 0
        self._page: memoryview | None = None
        self._staging: Any = None

    def write(self, data: memoryview, *, is_stable: bool = False) -> None:
        """Appends bytes. If they stay unchanged until `finish`, their whole pages are not copied."""
        while data:
            number, offset = divmod(self.size, PAGE_BYTES)
            taken, data = data[: PAGE_BYTES - offset], data[PAGE_BYTES - offset :]
            self.size += len(taken)
            if is_stable and len(taken) == PAGE_BYTES:
                self._send(number, taken, None)
                continue
            self._page = page = self._page or self._take_buffer()
            page[offset : offset + len(taken)] = taken
            if offset + len(taken) == PAGE_BYTES:
                self._page = None
                self._send(number, page, page)

    def write_elements(self, tensor: Any, *, is_stable: bool) -> None:
        """Appends a tensor's elements. Unless they lie in order in host memory, they are copied there in pieces."""
        if _format.is_plain(tensor):
            self.write(shared(tensor), is_stable=is_stable)
            return
        if self._staging is None:
            self._staging = device.temporary([_format.PIECE_BYTES], torch.uint8, tensor.device)
        for piece in device.pieces(tensor, _format.PIECE_BYTES // tensor.itemsize):
            staged = self._staging[: piece.nbytes].view(piece.dtype).view(piece.shape)
            device.copy([(staged, piece)])
            self.write(shared(staged))

    def finish(self) -> ObjectStat:
        if self._page:
            number, length = divmod(self.size, PAGE_BYTES)
            self._send(number, self._page[:length], None)
        while self._in_flight:
            self._wait_for_oldest()
        return complete(self._put.finish())

    def _take_buffer(self) -> memoryview:
        if not self._free and self._buffer_count < _BUFFERS_MAX:
            self._buffer_count += 1
            return shared(torch.empty(PAGE_BYTES, dtype=torch.uint8, device="cpu"))
        while not self._free:
            self._wait_for_oldest()
        return self._free.pop()

    def _send(self, number: int, data: memoryview, buffer: memoryview | None) -> None:
        # Queued pages keep the threads busy while the oldest one is slow.
        if len(self._in_flight) == 2 * _PAGES_IN_FLIGHT:
            self._wait_for_oldest()
        future = self._threads.submit(partial(complete, self._put.write_page(number, data)))
        self._in_flight.append(_PageWrite(future, buffer))

    def _wait_for_oldest(self) -> None:
        future, buffer = self._in_flight.popleft()
        future.result()
        if buffer:
            self._free.append(buffer)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        # The running writes keep their memory alive, and end within the timeout.
        for future, _ in self._in_flight:
            future.cancel()
        self._threads.close()
        self._put.end("aborted")
