"""Copies a state dict to host memory for `dcp.async_save`, and keeps that memory for the client's later saves.

Torch's stager walks the state, and knows its tensor subclasses. This module only supplies the memory, and the copies.
Memory is reused once no tensor refers to it, so a save that is still running keeps its own.
"""

import mmap
import weakref
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed.checkpoint._state_dict_stager import StateDictStager

from .._core import device
from .._core.link import Link

_KEPT_BYTES_MIN = 64 << 10
_IDLE_SAVES_MAX = 4
"""Memory that this many saves have not used is freed. A step may save its model and its optimizer apart."""


@dataclass
class _Block:
    memory: mmap.mmap
    user: weakref.ref[memoryview]
    """The view behind the storage that last had the memory."""
    save: int


class _Pool:
    """The staging memory of one client, by size."""

    def __init__(self) -> None:
        self._blocks: list[_Block] = []
        self._save = 0
        self._free: dict[int, list[_Block]] = {}

    def begin_save(self) -> None:
        self._save += 1
        self._blocks = [it for it in self._blocks if self._save - it.save <= _IDLE_SAVES_MAX]
        self._free = {}
        # The most recent ones are taken first, so that those of an overlap of two saves expire.
        for block in sorted(self._blocks, key=lambda it: it.save):
            if block.user() is None:
                self._free.setdefault(len(block.memory), []).append(block)

    def take(self, size: int, source: Any) -> Any:
        """A tensor of `size` bytes, for a copy from the device `source`."""
        if size < _KEPT_BYTES_MIN:
            return device.on_host([size], torch.uint8, source)
        if free := self._free.get(size):
            block = free.pop()
            view = memoryview(block.memory)
            block.user, block.save = weakref.ref(view), self._save
        else:
            view = memoryview(memory := mmap.mmap(-1, size, mmap.MAP_PRIVATE))
            self._blocks.append(block := _Block(memory, weakref.ref(view), self._save))
        return torch.frombuffer(view, dtype=torch.uint8)


class _Stager(StateDictStager):
    def __init__(self, pool: _Pool) -> None:
        super().__init__()
        self._pool = pool

    def _stage_untyped_storage(self, storage: Any, non_blocking: bool = False) -> Any:
        host = self._pool.take(storage.nbytes(), storage.device)
        # The rest of the walk may already read the copy.
        device.copy([(host, torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage))])
        return host.untyped_storage()


_pools: weakref.WeakKeyDictionary[Link, _Pool] = weakref.WeakKeyDictionary()


def stage(link: Link, state_dict: dict[str, Any]) -> dict[str, Any]:
    # A stage on another thread meanwhile gets a pool of its own.
    pool = _pools.pop(link, None) or _Pool()
    pool.begin_save()
    stager = _Stager(pool)
    try:
        staged: dict[str, Any] = stager.stage(state_dict)
        return staged
    finally:
        stager.close()
        _pools[link] = pool
