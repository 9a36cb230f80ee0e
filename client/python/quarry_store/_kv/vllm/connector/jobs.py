"""Cuts a rank's load or store into pieces, which pass through its pool one after another. It calls nothing."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np
from vllm.v1.kv_offload.base import DevicePointerGroupInfo, DevicePointers
from vllm.v1.kv_offload.pointer_utils import iter_pointer_groups

from .layout import Names


@dataclass(eq=False)
class Piece:
    """Chunks of one group of layers that cross the network together."""

    job: "Job"
    group: DevicePointerGroupInfo
    chunks: list[int]
    """Their places among the job's chunks of this group, in ascending order."""
    names: list[bytes]
    rows: list[int] = field(default_factory=list)


class Job:
    """`select` chooses the chunks that this rank moves."""

    def __init__(
        self,
        spec: Names,
        device: DevicePointers,
        select: Callable[[bytes], bool],
        *,
        is_load: bool,
        began: float,
        blocks_per_chunk: int,
        piece_chunks: int,
    ) -> None:
        self.is_load = is_load
        self.began = began
        self.seconds = spec.seconds
        self.has_failed = False
        self.waiting: deque[Piece] = deque()
        """The pieces that have no rows yet."""
        self.copies: set[int] = set()
        """The running copies, which access the device's blocks."""
        self.transfers = 0
        """The pieces that are crossing the network."""
        self.moved_bytes = 0
        self._device = device
        self._blocks_per_chunk = blocks_per_chunk

        groups = list(iter_pointer_groups(device, blocks_per_chunk))
        if len(spec.names) != sum(it.n_chunks for it in groups):
            raise ValueError(f"a job names {len(spec.names)} chunks, which do not match its blocks")
        rest = spec.names
        for group in groups:
            names, rest = rest[: group.n_chunks], rest[group.n_chunks :]
            selected = [index for index, name in enumerate(names) if select(name)]
            for first in range(0, len(selected), piece_chunks):
                chunks = selected[first : first + piece_chunks]
                self.waiting.append(Piece(self, group, chunks, [names[it] for it in chunks]))
        self.chunks = sum(len(it.chunks) for it in self.waiting)
        self.unmoved_chunks = self.chunks
        """The chunks that have yet to cross the network."""

    @property
    def is_finished(self) -> bool:
        """A load that is given up does not wait for its transfers, because they write only to the pool."""
        return not self.waiting and not self.copies and (not self.transfers or (self.is_load and self.has_failed))

    def give_up(self) -> None:
        self.has_failed = True
        self.waiting.clear()

    def pointers(self, pieces: Sequence[Piece]) -> DevicePointers:
        """The device's side of one copy of `pieces`, which are of one group and in ascending order."""
        device, group, size = self._device, pieces[0].group, self._blocks_per_chunk
        chunks = np.array([chunk for it in pieces for chunk in it.chunks])
        # A load may begin within its first chunk, and end within its last.
        blocks = (chunks[:, None] * size + np.arange(size) - group.skip).ravel()
        blocks = blocks[(blocks >= 0) & (blocks < group.group_size)]
        indexes = (group.dev_ptr_offset + np.arange(group.n_data_refs)[:, None] * group.group_size + blocks).ravel()

        def in_group(value: int) -> tuple[int, ...]:
            return tuple(value if it == group.group_idx else 0 for it in range(len(device.group_block_counts)))

        return DevicePointers(
            ptrs=device.ptrs[indexes],
            sizes=device.sizes[indexes],
            group_block_counts=in_group(len(blocks)),
            group_data_ref_counts=device.group_data_ref_counts,
            block_indices=in_group(group.skip if chunks[0] == 0 else 0),
        )
