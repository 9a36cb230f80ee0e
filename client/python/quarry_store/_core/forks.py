"""Keeps a fork from copying a lock that one of this package's background threads holds.

A child has only the thread that forked. If another was inside a stream or a library at that moment, the lock of that
stream or library stays taken in the child for ever. The program does not know our threads, so it cannot avoid that.
"""

import os
import threading
from contextlib import suppress

# The work may be stuck, for example on a full pipe. The fork then goes ahead.
_FORK_TIMEOUT = 1.0


class ForkGuard:
    """A fork waits while another thread holds `lock`. Create one per module: Python cannot remove its hooks."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        os.register_at_fork(before=self._acquire, after_in_parent=self._release, after_in_child=self._renew)

    def _acquire(self) -> None:
        self.lock.acquire(timeout=_FORK_TIMEOUT)

    def _release(self) -> None:
        # After a timeout, this thread does not hold the lock.
        with suppress(RuntimeError):
            self.lock.release()

    def _renew(self) -> None:
        self.lock = threading.RLock()
