"""Counts the hits that an engine did not use, and warns if they are many. Lookups show them as successes."""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Literal, TypeAlias

from .logs import log_aside

UnusedCause: TypeAlias = Literal["no_room", "late", "load_failed", "gap", "declined", "aborted"]
"""Why an engine did not use a hit. See docs/reference/blocks.md#unused-hits."""

# The other causes occur in a healthy server, and its operator can do nothing about them.
_ADVICE: dict[UnusedCause, str] = {
    "no_room": "The engine's cache in host memory had no space for them: make it larger.",
    "late": "The engine computed them instead of waiting: check the network and the load of the cluster.",
    "load_failed": "Their loads failed: see the errors in this log.",
}
_WARNING_INTERVAL = 60.0
_WARNING_BLOCKS_MIN = 64
_WARNING_SHARE = 0.1


class UnusedHits:
    """Threads may share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._totals: Counter[str] = Counter()
        self._recent: Counter[UnusedCause] = Counter()
        self._loaded_before = 0
        self._judged_at: float | None = None

    def totals(self) -> dict[str, int]:
        return dict(self._totals)

    def count(self, cause: UnusedCause, blocks: int, total_loaded: Callable[[], int]) -> None:
        """`total_loaded` returns the number of blocks that the client has loaded so far."""
        if blocks <= 0:
            return
        with self._lock:
            self._totals[cause] += blocks
            if cause in _ADVICE:
                self._recent[cause] += blocks
                self._warn_if_many(total_loaded)

    def _warn_if_many(self, total_loaded: Callable[[], int]) -> None:
        unused = self._recent.total()
        is_due = self._judged_at is None or time.monotonic() - self._judged_at >= _WARNING_INTERVAL
        if not is_due or unused < _WARNING_BLOCKS_MIN:
            return

        loaded = total_loaded() - self._loaded_before
        if unused >= _WARNING_SHARE * (loaded + unused):
            cause, _ = self._recent.most_common(1)[0]
            message = "The engine did not use %d blocks that Quarry had, and loaded %d. %s"
            log_aside(logging.WARNING, message, unused, loaded, _ADVICE[cause])

        # Start a new period either way, so that a long healthy past does not hide a new problem.
        self._judged_at = time.monotonic()
        self._loaded_before += loaded
        self._recent.clear()
