"""Lets a benchmark wait for a server or a cluster, but never forever."""

import time
from collections.abc import Callable, Iterator

# Seconds for one command, reply or start of a server.
TIMEOUT = 600
# Seconds for a running cluster to reach a state.
STATE_TIMEOUT = 120


def attempts(timeout: float, pause: float) -> Iterator[None]:
    """Yields at once, and then after each `pause`, until `timeout` seconds have passed."""
    deadline = time.monotonic() + timeout
    yield
    while time.monotonic() <= deadline:
        time.sleep(pause)
        yield


def wait_until(condition: Callable[[], bool], what: str) -> None:
    for _ in attempts(STATE_TIMEOUT, pause=1):
        if condition():
            return
    raise TimeoutError(f"timed out waiting for {what}")
