"""One rank's staging memory, as vLLM's own code for copies addresses it.

    row     | value of the first shard    | value of the second shard | ...
    value   | layer 0         | layer 1   | ...
    layer   | block 0 | block 1 | ...

Only this process can write the memory. It ends with the process, and takes nothing from `/dev/shm`.
"""

import mmap
from typing import Any

import numpy as np
from vllm.utils.torch_utils import PIN_MEMORY
from vllm.v1.kv_offload.base import CanonicalKVCacheRef, CanonicalPageMapping, CopyRun
from vllm.v1.kv_offload.cpu.endpoints.base import CPUEndpoint
from vllm.v1.kv_offload.cpu.platforms.factory import get_device_runtime
from vllm.v1.kv_offload.cpu.rows import TensorRows

from ...._native import SharedMemory
from .layout import Layout


class Pool(CPUEndpoint):
    """`caches` are the rank's `CanonicalKVCaches`."""

    def __init__(self, layout: Layout, caches: Any, blocks_per_chunk: int, rows: int) -> None:
        self.rows = rows
        self._layout = layout
        self._blocks_per_chunk = blocks_per_chunk
        self._runtime = get_device_runtime()

        self.memory = _allocate(rows * layout.row_bytes)
        self._address: int = np.frombuffer(self.memory, np.uint8).ctypes.data
        self._is_pinned = bool(PIN_MEMORY and self._runtime.register_host(self._address, len(self.memory)))

        self._layer_rows: list[TensorRows] = []
        groups = zip(caches.group_data_refs, layout.value_bytes, strict=True)
        self._refs = [self._add_group(refs, value_bytes) for refs, value_bytes in groups]

    def values(self, row: int, group: int) -> list[memoryview]:
        """The memory of a chunk, for each shard."""
        start, size = row * self._layout.row_bytes, self._layout.value_bytes[group]
        return [self.memory[it : it + size] for it in range(start, start + size * len(self._layout.shards), size)]

    @property
    def cpu_rows(self) -> list[TensorRows]:
        return self._layer_rows

    @property
    def canonical_layout(self) -> bool:
        """Only then does vLLM follow the mappings, which scatter the heads of a page."""
        return len(self._layout.shards) > 1

    @property
    def blocks_per_chunk(self) -> int:
        return self._blocks_per_chunk

    @property
    def layer_refs_per_group(self) -> list[list[CanonicalKVCacheRef]]:
        return self._refs

    def create_engine(self, device_to_cpu: bool) -> Any:
        sizes = [ref.mapping.runs[0].fragment_size for refs in self._refs for ref in refs]
        return self._runtime.create_copy_engine(
            device_to_cpu=device_to_cpu, host_memory_is_pinned=self._is_pinned, page_sizes=sizes
        )

    def start(self) -> None:
        """The constructor has done all the set-up."""

    def is_ready(self) -> bool:
        return True

    def stop(self) -> None:
        """No set-up runs in the background."""

    def cleanup(self) -> None:
        if self._is_pinned:
            self._is_pinned = False
            self._runtime.unregister_host(self._address)

    def _add_group(self, refs: list[Any], value_bytes: int) -> list[CanonicalKVCacheRef]:
        shards, address, own = len(self._layout.shards), self._address, []
        for ref in refs:
            page, part = ref.page_size_bytes, ref.page_size_bytes // shards
            run = CopyRun(0, 0, part, num_fragments=shards, local_stride=part, canonical_stride=value_bytes)
            mapping = CanonicalPageMapping(page, page, (run,), 1, writer_index=0, parallelism_agnostic=False)
            own.append(CanonicalKVCacheRef(len(self._layer_rows), page, mapping))
            layer_bytes = part * self._blocks_per_chunk
            self._layer_rows.append(TensorRows(address, self._layout.row_bytes, layer_bytes, self.rows))
            address += layer_bytes
        return own


def _allocate(size: int) -> memoryview:
    """Torch would round pinned memory up to a power of two. A data node on this host reads stores in place."""
    try:
        return memoryview(SharedMemory(size))
    except OSError:
        # A kernel before Linux 5.1 cannot seal shared memory, and so has no local path.
        mapping = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
        # After a fork, a write would move the pages away from under the device and the card.
        mapping.madvise(mmap.MADV_DONTFORK)
        return memoryview(mapping)
