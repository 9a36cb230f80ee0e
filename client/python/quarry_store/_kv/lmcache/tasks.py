"""Runs the tasks of LMCache's controllers. A request waits for its task, so each one ends and signals its event fd.

A task is a lookup, load or store of some chunks, and runs as one job of the block client. `contained` logs an exception
of the method that it decorates, and returns the result of the given function instead.
"""

import itertools
import os
import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from ...blocks import Job, Outcome, Queue
from ..faults import contained

# The limit is far above the number of concurrent requests: a request whose result is dropped would never end.
_RESULTS_MAX = 65536


class Work(NamedTuple):
    job: Job
    on_end: Callable[[Outcome], None]
    size_bytes: int = 0


class Result(NamedTuple):
    ok: list[bool]
    """For each chunk, whether it was found, loaded or stored."""
    size_bytes: int


class _Submitted(NamedTuple):
    """The queue returns this with the outcome of a task's job."""

    task_id: int | None
    """None for a job that LMCache has not asked for."""
    work: Work


class Tasks:
    """The tasks of one kind: lookups, loads or stores."""

    def __init__(self) -> None:
        self._ids = itertools.count()
        self._queue: Queue[_Submitted] = Queue()
        self._lock = threading.Lock()
        self._results: OrderedDict[int, Result] = OrderedDict()

    def fileno(self) -> int:
        return self._queue.fileno()

    def submit(self, chunks: int, prepare: Callable[[], Work | None]) -> int:
        """Starts a task and returns its ID. All chunks miss if `prepare` returns None or raises an exception."""
        task_id = next(self._ids)
        if not self._start(task_id, prepare):
            self.put(task_id, Result([False] * chunks, 0))
            self.signal()
        return task_id

    def skip(self, ok: list[bool]) -> int:
        """Returns the ID of a task that ends at once, without a job."""
        task_id = next(self._ids)
        self.put(task_id, Result(ok, 0))
        self.signal()
        return task_id

    def submit_aside(self, work: Work) -> None:
        """Starts a job of the adapter itself. It ends when LMCache next asks for results, and is not among them."""
        self._queue.submit(work.job, _Submitted(None, work))

    def put(self, task_id: int, result: Result) -> None:
        with self._lock:
            self._results[task_id] = result

    def pop(self, task_id: int) -> Result | None:
        with self._lock:
            self._collect()
            result = self._results.pop(task_id, None)
            # The prefetch controller abandons the tasks of a request that raised an exception.
            while len(self._results) > _RESULTS_MAX:
                self._results.popitem(last=False)
            return result

    def pop_all(self) -> dict[int, Result]:
        with self._lock:
            self._collect()
            results, self._results = self._results, OrderedDict()
            return results

    @contained(lambda *_: False)
    def _start(self, task_id: int, prepare: Callable[[], Work | None]) -> bool:
        work = prepare()
        if work is None:
            return False
        self._queue.submit(work.job, _Submitted(task_id, work))
        return True

    # A running job still uses its buffers, so it cannot be reported as a miss. The signal makes LMCache ask again.
    @contained(lambda self: self.signal())
    def _collect(self) -> None:
        for (task_id, work), outcome in self._queue.drain():
            if task_id is not None:
                self._results[task_id] = Result(outcome.ok, work.size_bytes)
            _end(work, outcome)

    def signal(self) -> None:
        os.eventfd_write(self.fileno(), 1)


@contained()
def _end(work: Work, outcome: Outcome) -> None:
    work.on_end(outcome)
