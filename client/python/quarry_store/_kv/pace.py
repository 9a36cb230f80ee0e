"""Measures how fast an engine computes prompts and loads hits, to tell which gives the first token sooner.

Time is an argument. Both estimates err in favour of the load, because a hit also saves the GPU's time.
"""

from bisect import bisect_right
from typing import NamedTuple

EXTRA_WAIT_DEFAULT = 0.05
"""The seconds by which waiting for a hit may exceed computing it."""

# A few tokens take as long as one step, and so say little about the rate.
_MEASURED_TOKENS_MIN = 256
_REMEMBERED_TOKENS = 1 << 17

_EVIDENCE_SECONDS_MIN = 0.25
_VERDICT_SECONDS_MAX = 30.0
_MARK_SECONDS = 0.02
_MARKS_MAX = 4096


class ComputeRate:
    """Divides the time in which any request waited for its computation by the tokens of those requests."""

    def __init__(self) -> None:
        self.running: dict[str, int] = {}
        """The tokens to compute, by request."""
        self._counted_until = 0.0
        self._seconds = 0.0
        self._tokens = 0.0

    def begin(self, now: float, request: str, tokens: int) -> None:
        if tokens >= _MEASURED_TOKENS_MIN:
            if not self.running:
                self._counted_until = now
            self.running[request] = tokens

    def end(self, now: float, request: str) -> None:
        """The request has its first token."""
        if request not in self.running:
            return
        self._seconds += now - self._counted_until
        self._counted_until = now
        self._tokens += self.running.pop(request)
        if self._tokens > _REMEMBERED_TOKENS:
            self._seconds /= 2
            self._tokens /= 2

    def cancel(self, request: str) -> None:
        self.running.pop(request, None)

    def seconds(self, tokens: int) -> float | None:
        """None until the engine has computed a prompt."""
        return tokens * self._seconds / self._tokens if self._tokens else None


class _Mark(NamedTuple):
    busy_seconds: float
    read_bytes: int


class LoadRate:
    """Divides the bytes that a client has read by the time in which it was certainly loading."""

    def __init__(self) -> None:
        self._marks: list[_Mark] = []
        self._last = _Mark(0.0, 0)
        self._observed_at = 0.0
        self._loading_since: float | None = None
        self._valid_until = 0.0

    def observe(self, now: float, read_bytes: int, *, is_loading: bool) -> None:
        """Call it when a load starts, and in each step up to the one in which the last load has ended."""
        busy_seconds = self._last.busy_seconds
        if self._loading_since is None:
            self._loading_since = now
            if now > self._valid_until:
                self._marks.clear()
        elif is_loading:
            # A load that has ended may have done so at any time in the step, so that step does not count.
            busy_seconds += now - self._observed_at

        seen_at, self._observed_at = self._observed_at, now
        self._last = _Mark(busy_seconds, read_bytes)
        if not self._marks or busy_seconds - self._marks[-1].busy_seconds >= _MARK_SECONDS:
            self._marks.append(self._last)
            del self._marks[:-_MARKS_MAX]

        # Only another load can show that a slow cluster has recovered. A brief stall is soon forgotten.
        if not is_loading:
            # An engine that has been idle learns only now of an end that may be long ago.
            self._valid_until = min(now + 4 * (now - self._loading_since), seen_at + _VERDICT_SECONDS_MAX)
            self._loading_since = None

    def exceeds(self, now: float, size_bytes: int, seconds: float) -> bool:
        """Whether a load would take longer than `seconds`, judged by at least a quarter of that time."""
        if self._loading_since is None and now > self._valid_until:
            return False

        since = self._last.busy_seconds - max(seconds / 4, _EVIDENCE_SECONDS_MIN)
        older_marks = bisect_right(self._marks, since, key=lambda it: it.busy_seconds)
        if older_marks == 0:
            return False

        first = self._marks[older_marks - 1]
        rate = (self._last.read_bytes - first.read_bytes) / (self._last.busy_seconds - first.busy_seconds)
        return size_bytes > rate * seconds
