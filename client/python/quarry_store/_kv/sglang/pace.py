"""Tells the scheduler's thread how fast the loads on SGLang's transfer thread are."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from ...blocks import BlockClient
from ..pace import LoadRate


class Pace:
    """The rate of one rank's loads. Only `loading` is for the transfer thread."""

    def __init__(self, client: BlockClient, page_bytes: int) -> None:
        self._client = client
        self._page_bytes = page_bytes
        self._rate = LoadRate()
        # Each load has its own token, so that the pause between two loads does not count as loading.
        self._running: object | None = None
        self._observed: object | None = None

    @contextmanager
    def loading(self) -> Iterator[None]:
        self._running = object()
        try:
            yield
        finally:
            self._running = None

    def observe(self) -> None:
        """Call it in each step."""
        running = self._running
        if not (running or self._observed) or (connection := self._client.stats().connection) is None:
            return

        now = time.monotonic()
        if self._observed and self._observed is not running:
            self._rate.observe(now, connection.read_bytes, is_loading=False)
        if running:
            self._rate.observe(now, connection.read_bytes, is_loading=True)
        self._observed = running

    def exceeds(self, pages: int, seconds: float) -> bool:
        """Whether the load of this many pages of the KV pool would take longer than `seconds`."""
        return self._rate.exceeds(time.monotonic(), pages * self._page_bytes, seconds)
