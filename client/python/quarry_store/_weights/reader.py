"""Fills the tensors that the native client cannot write: those on a device, of another type, or with gaps.

The client cuts them into *batches* along the version's values, so that no value is read twice. A batch is read into a
*slot* of host memory, where the client verifies it. The caller's thread copies it from there, while others are read.
"""

import math
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeAlias

import torch

from .. import _native
from .._core import device
from .._core.buffers import shared
from .._core.calls import Blocking, Steps
from .._core.workers import Workers
from .slices import Slice
from .tensors import Stored, describe

_SLOT_BYTES = 32 << 20
_SLOTS = 8
_ALIGN = 64

_Region: TypeAlias = Sequence[tuple[int, int]]
"""The start and the end of a part in each dimension of the whole tensor."""


class _Part(NamedTuple):
    """A part of a target, and its place in a slot."""

    target: Stored
    place: slice


class _Read(NamedTuple):
    parts: list[_Part]
    slot: Any
    call: _native.Call[object]
    future: Future[object]


class Reader:
    """One read of `targets`. Creating it checks their names and shapes, and writes nothing."""

    def __init__(self, hold: _native.Hold, targets: Sequence[Stored]) -> None:
        self._hold, self._targets = hold, targets
        self._batches = deque(hold.batches(describe(targets), _SLOT_BYTES) if targets else ())
        self._slot_bytes = min(sum(it.slice.tensor.numel() * it.dtype.itemsize for it in targets), _SLOT_BYTES)
        self._device = next((it.slice.tensor.device for it in targets if not it.slice.tensor.is_cpu), None)
        self._threads = Workers(_SLOTS, "quarry-read")
        self._reads: deque[_Read] = deque()

    def run(self) -> Steps[None]:
        """No tensor is written after this has ended, also by an error or a cancellation."""
        try:
            while self._batches and len(self._reads) < _SLOTS:
                self._start_read(None)
            while self._reads:
                parts, slot, _, future = self._reads[0]
                yield Blocking(future.result)
                self._reads.popleft()
                device.copy((it.slice.tensor, _view(slot[place], it)) for it, place in parts)
                if self._batches:
                    self._start_read(slot)
        finally:
            for read in self._reads:
                read.call.cancel()
            self._threads.close()

    def _start_read(self, slot: Any) -> None:
        parts, end = [], 0
        for index, region in self._batches.popleft():
            name, whole, dtype = self._targets[index]
            start = end + -end % _ALIGN
            end = start + math.prod(last - first for first, last in region) * dtype.itemsize
            parts.append(_Part(Stored(name, _narrow(whole, region), dtype), slice(start, end)))

        if slot is None or len(slot) < end:
            slot = device.temporary([max(end, self._slot_bytes)], torch.uint8, self._device)
        memory = shared(slot)
        call = self._hold.read_into(describe(it.target for it in parts), [memory[it.place] for it in parts])
        self._reads.append(_Read(parts, slot, call, self._threads.submit(call.wait)))


def _narrow(whole: Slice, region: _Region) -> Slice:
    index = tuple(slice(first - at, last - at) for (first, last), at in zip(region, whole.offset, strict=True))
    return Slice(whole.tensor[index], [first for first, _ in region], whole.shape)


def _view(memory: Any, target: Stored) -> Any:
    return memory.view(target.dtype).view(target.slice.tensor.shape)
