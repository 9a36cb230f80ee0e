"""Threads that also take work while the interpreter waits for its last threads.

`ThreadPoolExecutor` refuses work once the main thread has ended, and a `dcp.async_save` may only begin then.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, TypeVar

T = TypeVar("T")


class Workers:
    """Up to `count` threads for one submitter. They end after `close`."""

    def __init__(self, count: int, name: str) -> None:
        self._count = count
        self._name = name
        self._started = 0
        self._queue: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()

    def submit(self, work: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        if self._started < self._count:
            threading.Thread(target=self._serve, name=self._name, daemon=True).start()
            self._started += 1
        self._queue.put((future, work))
        return future

    def close(self) -> None:
        """Does not wait. The threads first run the work that was submitted and not cancelled."""
        for _ in range(self._started):
            self._queue.put(None)

    def _serve(self) -> None:
        while task := self._queue.get():
            future, work = task
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except BaseException as error:
                    future.set_exception(error)
            # An idle thread must not keep a tensor alive.
            del task, future, work
