"""A trace of requests, and the hits that an ideal cache has on it."""

import json
import zlib
from collections import OrderedDict
from pathlib import Path
from typing import NamedTuple

from .figures import leading


class Request(NamedTuple):
    seconds: float
    # One key per block of the prompt.
    keys: list[str]

    @property
    def conversation(self) -> str:
        """The second block, because the first is a system prompt."""
        return self.keys[:2][-1]


def read(path: Path, minutes: float, sample: int) -> list[Request]:
    """The first `minutes` of one conversation in `sample`."""
    lines = map(json.loads, path.read_text().splitlines())
    requests = (Request(it["timestamp"] / 1000, [str(block) for block in it["hash_ids"]]) for it in lines)
    early = (it for it in requests if it.keys and it.seconds < minutes * 60)
    return [it for it in early if zlib.crc32(it.conversation.encode()) % sample == 0]


def ideal_lru(requests: list[Request], capacity: int) -> float:
    """The hit rate of an exact LRU that wastes no memory, and evicts the tail of a request before its head."""
    cache: OrderedDict[str, None] = OrderedDict()
    hits = 0
    for _, keys in requests:
        hits += leading(key in cache for key in keys)
        for key in reversed(keys):
            cache[key] = cache.pop(key, None)
        while len(cache) > capacity:
            cache.popitem(last=False)
    return hits / sum(len(keys) for _, keys in requests)
