"""Remembers the blocks that Quarry is known to have had a moment ago."""

from collections.abc import Hashable, Iterable
from typing import TypeVar

Name = TypeVar("Name", bound=Hashable)

REFRESH_SECONDS = 1.0
"""vLLM offers every chunk of every request. One that was loaded or stored within this time is not checked again."""


class RecentNames:
    """A set whose names expire after at most `seconds`, and after at least half of that."""

    def __init__(self, seconds: float) -> None:
        self._period_seconds = seconds / 2
        self._period = 0
        self._current: set[Hashable] = set()
        self._previous: set[Hashable] = set()

    def lacking(self, now: float, names: Iterable[Name]) -> set[Name]:
        """Returns the names that are not in the set."""
        period = int(now / self._period_seconds)
        if period != self._period:
            self._previous = self._current if period == self._period + 1 else set()
            self._current = set()
            self._period = period
        return set(names).difference(self._current).difference(self._previous)

    def add(self, now: float, names: Iterable[Name]) -> set[Name]:
        """Returns the names that were not in the set. The others keep their expiry."""
        new = self.lacking(now, names)
        self._current |= new
        return new

    def discard(self, names: Iterable[Hashable]) -> None:
        for name in names:
            self._current.discard(name)
            self._previous.discard(name)
