"""Chooses whether Quarry's clients move bytes over the fabric or by the local path, and checks what they did.

A benchmark's clients share a host with the nodes, and would take the local path by default. Its figures stand for a
cluster, so whatever starts one calls `use_fabric`.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quarry_store import Stats

VARIABLE = "QUARRY_LOCAL_PATH"
FABRIC = {VARIABLE: "off"}
# A client on the local path still uses the fabric for small transfers, such as the last piece of a call.
LOCAL_CALL_BYTES_MIN = 1 << 20
LOCAL_SHARE_MIN = 0.9


def use_fabric() -> None:
    """Applies to the clients that this process and its children connect from now on."""
    os.environ.update(FABRIC)


@contextmanager
def local_path(is_allowed: bool = True) -> Iterator[None]:
    """Lets the clients that connect within the block take the local path."""
    if is_allowed:
        os.environ.pop(VARIABLE, None)
    try:
        yield
    finally:
        use_fabric()


class PathCheck:
    """Follows the counters of one connection."""

    def __init__(self, is_local: bool) -> None:
        self._is_local = is_local
        self._moved_bytes = self._local_bytes = 0
        self._warm_sizes: set[int] = set()

    def check(self, stats: "Stats", call_bytes: int) -> None:
        """Ends the benchmark if the calls since the last check, of `call_bytes` each, took the other path."""
        moved, local = stats.read_bytes + stats.written_bytes - self._moved_bytes, stats.local_bytes - self._local_bytes
        self._moved_bytes += moved
        self._local_bytes += local
        if local and not self._is_local:
            raise SystemExit(f"a figure for the fabric would be wrong: {local} of {moved} bytes took the local path")
        # The first round of a size is its warm-up, in which the client may use the fabric while it opens the path.
        is_warm = call_bytes in self._warm_sizes
        self._warm_sizes.add(call_bytes)
        if self._is_local and is_warm and call_bytes >= LOCAL_CALL_BYTES_MIN and local < LOCAL_SHARE_MIN * moved:
            raise SystemExit(f"a figure for the local path would be wrong: only {local} of {moved} bytes took it")
