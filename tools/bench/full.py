"""Measures one store as a cache that is empty and then full, for `cargo xtask figures`.

One client puts new values of 1 MiB in batches of 32, without pause. After every fourth batch, it reads 32 values of a
hot set and stores its misses again. The hot set is an eighth of the memory. A rate counts the new values that the store
accepted, over the time of all calls.
"""

import argparse
import json
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import Any, Protocol

import numpy as np

from calls.contenders import Mooncake, Quarry, Redis
from harness.command_line import output_file
from harness.mooncake import start_mooncake
from harness.quarry import QUARANTINE, start_cache
from harness.redis import start_redis

MIB = 1 << 20
BATCH = 32
BATCHES_PER_READ = 4
# No store evicts below this share of its memory.
EMPTY_SHARE = 0.7
VERIFIED_BYTES = 64


class Cache(Protocol):
    def buffers(self, rows: Any) -> list[Any]: ...
    def targets(self, rows: Any) -> list[Any]: ...
    def offer(self, keys: list[str], buffers: list[Any], size: int) -> int:
        """Puts values, and returns how many the store accepted."""

    def get_into(self, keys: list[str], buffers: list[Any], size: int) -> list[bool]: ...
    def count(self, keys: list[str]) -> int: ...
    def delete(self, keys: list[str]) -> None: ...


@dataclass
class Tally:
    """Counts of values, and times in seconds."""

    offered: int = 0
    stored: int = 0
    asked: int = 0
    hits: int = 0
    seconds: float = 0
    slowest: float = 0

    @property
    def gib_s(self) -> float:
        return self.stored / 1024 / self.seconds

    def timed(self, call: Callable[[list[str], list[Any], int], Any], keys: list[str], buffers: list[Any]) -> Any:
        began = time.perf_counter()
        result = call(keys, buffers, MIB)
        took = time.perf_counter() - began
        self.seconds, self.slowest = self.seconds + took, max(self.slowest, took)
        return result


class Load:
    """The client's calls, from an empty cache on."""

    def __init__(self, cache: Cache, name: str, memory_mib: int, source: Any, target: Any) -> None:
        self.cache, self.name, self.source, self.target = cache, name, source, target
        self.sources, self.targets = cache.buffers(source), cache.targets(target)
        self.hot_batches = memory_mib // 8 // BATCH
        self.keys: list[str] = []

    def run(self, is_done: Callable[[Tally], bool]) -> Tally:
        tally = Tally()
        while not is_done(tally):
            for _ in range(BATCHES_PER_READ):
                self.keys += [f"{self.name}/{len(self.keys) + at}" for at in range(BATCH)]
                tally.stored += tally.timed(self.cache.offer, self.keys[-BATCH:], self.sources)
                tally.offered += BATCH
            self.read(tally)
        return tally

    def read(self, tally: Tally) -> None:
        first = len(self.keys) // (BATCH * BATCHES_PER_READ) % self.hot_batches * BATCH
        keys = self.keys[first : first + BATCH]
        self.target[:, :VERIFIED_BYTES] = 0
        found = np.array(tally.timed(self.cache.get_into, keys, self.targets))
        assert np.array_equal(self.source[found, :VERIFIED_BYTES], self.target[found, :VERIFIED_BYTES])
        tally.asked, tally.hits = tally.asked + BATCH, tally.hits + int(found.sum())
        if missed := np.flatnonzero(~found).tolist():
            tally.timed(self.cache.offer, [keys[at] for at in missed], [self.sources[at] for at in missed])


def start(cleanup: ExitStack, store: str, memory_bytes: int, source: Any, target: Any) -> Cache:
    """Imports only this store's package, because each store has its own environment."""
    if store == "redis":
        return Redis(start_redis(cleanup, memory_bytes))
    if store == "mooncake":
        mooncake = Mooncake(start_mooncake(cleanup, memory_bytes), source, target)
        cleanup.callback(mooncake.store.close)
        return mooncake
    cluster = start_cache(cleanup, memory_bytes)
    quarry = Quarry(str(cluster.file), source, target)
    cleanup.callback(quarry.client.close)
    return quarry


def measure(cache: Cache, source: Any, target: Any, arguments: argparse.Namespace) -> dict[str, float]:
    memory_mib, seconds = arguments.memory_mib, arguments.seconds
    # The first touch of memory is slow in virtual machines, so fill it once.
    load = Load(cache, "touch", memory_mib, source, target)
    load.run(lambda it: it.offered >= memory_mib)
    empty = []
    for run in range(arguments.runs):
        cache.delete(load.keys)
        if isinstance(cache, Quarry):
            time.sleep(QUARANTINE)
        load = Load(cache, str(run), memory_mib, source, target)
        empty.append(load.run(lambda it: it.offered + BATCH * BATCHES_PER_READ > EMPTY_SHARE * memory_mib).gib_s)
    load.run(lambda it: it.seconds >= seconds / 3 and it.offered >= memory_mib / 2)
    full = load.run(lambda it: it.seconds >= seconds)
    return {
        "empty_gib_s": median(empty),
        "full_gib_s": full.gib_s,
        "slowest_ms": full.slowest * 1000,
        "refused_share": 1 - full.stored / full.offered,
        "hit_share": full.hits / full.asked,
        "held_share": cache.count(load.keys) / memory_mib,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, choices=range(1, 21), metavar="1..20", default=3)
    parser.add_argument("--out", type=output_file, required=True, help="the JSON file to write")
    parser.add_argument("store", choices=["quarry", "mooncake", "redis"])
    parser.add_argument("--memory-mib", type=int, default=2048)
    parser.add_argument("--seconds", type=int, default=30, help="how long to measure the full cache")
    arguments = parser.parse_args()
    if arguments.memory_mib < 8 * BATCH or arguments.seconds < 1:
        parser.error(f"the measurement needs at least {8 * BATCH} MiB and one second")
    source, target = np.random.default_rng(1).integers(0, 256, (BATCH, MIB), "u1"), np.ones((BATCH, MIB), "u1")
    with ExitStack() as cleanup:
        cache = start(cleanup, arguments.store, arguments.memory_mib * MIB, source, target)
        arguments.out.write_text(json.dumps(measure(cache, source, target, arguments), indent=1))


if __name__ == "__main__":
    main()
