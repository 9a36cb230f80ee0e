"""Ends the locks of SGLang's hits.

SGLang loads a hit in several calls, and stops without notice after the first page that fails. It may also load a
shorter prefix than it found. The backend therefore remembers each hit, to unlock the pages that no load will name.

A hit here is the whole prefix that one lookup has found. A transfer is SGLang's object for the pages that a request
needs from one host pool. Transfers are recognized by their `id()`.
"""

import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from ...blocks import BlockClient, BlockKey

Page: TypeAlias = tuple[str, str]
"""The name of a pool and the hash of a page."""


@dataclass
class _Hit:
    hashes: Sequence[str]
    """SGLang's list of the pages that it has looked up."""
    keys: dict[Page, list[BlockKey]]
    """The blocks that are still locked."""
    last_transfers: set[int]
    """The IDs of the transfers that SGLang loads after all other pages, and has not yet loaded."""
    transfers: Sequence[object]
    """SGLang's list for this request. Holding it keeps those IDs unique."""
    expires_at: float


class Locks:
    """The hits of one backend that are not yet loaded. Threads may share it."""

    def __init__(self, client: BlockClient, lock_ttl: float) -> None:
        self._client = client
        self._lock_ttl = lock_ttl
        self._hits: list[_Hit] = []
        self._mutex = threading.Lock()

    def expire(self) -> None:
        """Forgets the hits that SGLang has abandoned. Call it before a lookup, which would renew their locks."""
        now = time.monotonic()
        with self._mutex:
            self._end([hit for hit in self._hits if hit.expires_at <= now])

    def hold(
        self,
        hashes: Sequence[str],
        keys: dict[Page, list[BlockKey]],
        transfers: Sequence[object],
        last_transfers: Iterable[object],
    ) -> None:
        """Takes over the locks of a hit. It replaces an earlier hit for the same list of transfers."""
        with self._mutex:
            # SGLang repeats a lookup if its ranks agree on a shorter prefix.
            if transfers:
                self._end([hit for hit in self._hits if hit.transfers is transfers])
            if keys:
                self._hits.append(
                    _Hit(hashes, keys, set(map(id, last_transfers)), transfers, time.monotonic() + self._lock_ttl)
                )

    def abandon(self, hashes: object, transfers: object) -> None:
        """Unlocks the rest of the hit that was looked up with one of these very lists."""
        with self._mutex:
            self._end([hit for hit in self._hits if hit.hashes is hashes or hit.transfers is transfers])

    def release(self, pages: Iterable[Page], failed: Iterable[Page], transfers: Iterable[object]) -> None:
        """Unlocks the pages of a load, and the rest of each hit that this load has completed or cut short."""
        remaining = set(pages)
        failed = set(failed)
        loaded = set(map(id, transfers))
        with self._mutex:
            ended = []
            for hit in self._hits:
                is_complete = bool(hit.last_transfers) and hit.last_transfers <= loaded
                is_cut_short = not hit.keys.keys().isdisjoint(failed)
                hit.last_transfers -= loaded
                # SGLang loads hits in the order of their lookups, so a page belongs to the oldest hit that has it.
                own = hit.keys.keys() & remaining
                remaining -= own
                if own:
                    keys = []
                    for page in own:
                        keys += hit.keys.pop(page)
                    self._client.unlock(keys)
                if is_complete or is_cut_short or not hit.keys:
                    ended.append(hit)
            self._end(ended)

    def _end(self, hits: Sequence[_Hit]) -> None:
        if hits:
            self._client.unlock([key for hit in hits for keys in hit.keys.values() for key in keys])
            ended = set(map(id, hits))
            self._hits = [hit for hit in self._hits if id(hit) not in ended]
