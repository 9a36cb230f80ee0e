"""Stores again the chunks that are in use and in L1, LMCache's cache in host memory, but that Quarry lacks.

LMCache stores a chunk only once. After a failed store or an eviction, other servers could use no later chunk of that
conversation either.
"""

import threading
import time
from itertools import compress

from lmcache.v1.distributed.api import ObjectKey

from ...blocks import Outcome
from ..recent import RecentNames
from .server import Server

# A chunk that was stored or found needs no check for up to this long.
_TRUST_SECONDS = 30.0


class Repairs:
    """Threads may share it."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._lock = threading.Lock()
        self._trusted = RecentNames(_TRUST_SECONDS)

    def doubtful(self, keys: list[ObjectKey]) -> list[ObjectKey]:
        """The chunks that are worth a lookup, because Quarry may have lost them and L1 could replace them."""
        with self._lock:
            untrusted = self._trusted.add(time.monotonic(), keys)
        return [key for key in keys if key in untrusted and self._server.has(key)]

    def record(self, keys: list[ObjectKey], exist: list[bool]) -> None:
        with self._lock:
            self._trusted.discard(keys)
            self._trusted.add(time.monotonic(), compress(keys, exist))

    def after_lookup(self, keys: list[ObjectKey], outcome: Outcome) -> None:
        self.record(keys, outcome.ok)
        # After an error, a miss does not show that the chunk is lost.
        if outcome.error is not None:
            return
        if lost := [key for key, ok in zip(keys, outcome.ok, strict=True) if not ok and self._server.has(key)]:
            self._server.store_again(lost)
