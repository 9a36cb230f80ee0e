"""The room that admitted hits hold in vLLM's CPU tier, from before their load until their request runs.

Their chunks are pinned as they arrive. Otherwise later loads would evict a hit that waits for blocks on the GPU.
"""

from collections.abc import Collection, Iterable

from ..compat import OffloadKey
from .tiering import Connector


class Room:
    def __init__(self, connector: Connector, capacity: int) -> None:
        self._connector = connector
        # The rest is for the stores of running requests.
        self.limit = capacity - capacity // 8
        self._holders: dict[OffloadKey, int] = {}
        self._pinned: set[OffloadKey] = set()

    def fits(self, keys: Iterable[OffloadKey]) -> bool:
        """Whether there is room for a hit. One that exceeds the limit runs alone, and vLLM cuts off its tail."""
        needed = min(len(set(keys).difference(self._holders)), self.limit)
        return needed <= min(self.limit - len(self._holders), self._connector.free_chunks())

    def hold(self, keys: Collection[OffloadKey]) -> None:
        for key in keys:
            self._holders[key] = self._holders.get(key, 0) + 1
        self.pin(keys)

    def pin(self, keys: Iterable[OffloadKey]) -> None:
        """Pins the held chunks among `keys` that have arrived."""
        if unpinned := [key for key in keys if key not in self._pinned and key in self._holders]:
            self._pinned.update(self._connector.pin(unpinned))

    def release(self, keys: Iterable[OffloadKey]) -> None:
        unheld = []
        for key in keys:
            holders = self._holders.pop(key)
            if holders > 1:
                self._holders[key] = holders - 1
            elif key in self._pinned:
                unheld.append(key)
        self._pinned.difference_update(unheld)
        self._connector.unpin(unheld)

    def unpin_all(self) -> None:
        """Must precede a reset of the CPU tier, which forgets its pins."""
        pinned, self._pinned = self._pinned, set()
        if pinned:
            self._connector.unpin(pinned)
