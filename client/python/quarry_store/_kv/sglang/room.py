"""Decides whether a hit fits into SGLang's host pools, beside the hits that wait there for the scheduler."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Demand(NamedTuple):
    """What a hit keeps from eviction."""

    pages: Sequence[str]
    """The hashes of its prefix from the first token on, including the pages that the server already had."""
    slots: Mapping[str, int]
    """The size of its window or state, by the name of the pool."""


class Room:
    """The share of the host pools that hits may fill. A page that several hits need counts once."""

    def __init__(self, pages: int, slots: Mapping[str, int]) -> None:
        self._pages_max = pages
        self._slots_max = slots
        self._pages: Counter[str] = Counter()
        self._slots: Counter[str] = Counter()

    def fits(self, demand: Demand) -> bool:
        """An empty room takes any hit, which would otherwise wait forever."""
        if not self._pages:
            return True

        # A hash covers all earlier tokens, so the shared pages are the leading ones.
        shared = bisect_left(demand.pages, True, key=lambda page: page not in self._pages)
        further = len(demand.pages) - shared
        if further and len(self._pages) + further > self._pages_max:
            return False
        return all(self._slots[pool] + slots <= self._slots_max[pool] for pool, slots in demand.slots.items())

    def take(self, demand: Demand) -> None:
        self._pages.update(demand.pages)
        self._slots.update(demand.slots)

    def release(self, demand: Demand) -> None:
        self._slots.subtract(demand.slots)
        for page in demand.pages:
            self._pages[page] -= 1
            if not self._pages[page]:
                self._pages.pop(page)
