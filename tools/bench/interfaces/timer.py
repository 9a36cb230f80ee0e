"""Times the two sides of a case one after the other, and keeps the times of all rounds."""

import resource
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from harness.processes import cpu_clock

from .cases import CASES

# Lets a store finish its background work before the other one's turn.
PAUSE_SECONDS = 0.05


class Cost(NamedTuple):
    seconds: float
    cpu_seconds: float | None = None
    """Of all processes, including the idle work of the other stores."""


class Timer:
    def __init__(self) -> None:
        self._costs: dict[str, list[tuple[Cost, Cost]]] = defaultdict(list)

    def compare(
        self,
        case: str,
        ours: Callable[[], Any],
        theirs: Callable[[], Any],
        check: Callable[[Any], bool] | None = None,
    ) -> None:
        """`check` gets the result of each side, outside the measured time."""
        costs = []
        for side, call in [("Quarry", ours), (CASES[case].rival, theirs)]:
            time.sleep(PAUSE_SECONDS)
            cpu_before, began = _cpu_seconds(), time.perf_counter()
            result = call()
            costs.append(Cost(time.perf_counter() - began, _cpu_seconds() - cpu_before))
            if check and not check(result):
                raise SystemExit(f"{case}: {side} returned a wrong result")
            del result
        self.record(case, *costs)

    def record(self, case: str, ours: Cost, theirs: Cost) -> None:
        self._costs[case].append((ours, theirs))

    def take_medians(self) -> dict[str, tuple[Cost, Cost]]:
        """Returns Quarry's and the rival's cost for each case that was timed since the last call."""
        medians = {}
        for case in CASES:
            if rounds := self._costs.pop(case, None):
                medians[case] = _median([it[0] for it in rounds]), _median([it[1] for it in rounds])
        return medians


def _median(costs: list[Cost]) -> Cost:
    cpu = [it.cpu_seconds for it in costs if it.cpu_seconds is not None]
    return Cost(median(it.seconds for it in costs), median(cpu) if cpu else None)


def _cpu_seconds() -> float:
    """The benchmark has a process namespace of its own, so all processes count."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    total = ended.ru_utime + ended.ru_stime
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            total += time.clock_gettime(cpu_clock(int(process.name)))
    return total
