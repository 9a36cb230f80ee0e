"""What an engine waits for: the lookup and load of a prompt that another engine has stored, and a lookup that misses.

Quarry is called through `BlockClient`, as its adapters do. Mooncake and Redis, if installed, get one key per buffer, as
SGLang gives them. The stores take turns, and each figure is the median of the rounds. Needs numpy.
"""

import argparse
import json
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np

import harness_path  # noqa: F401
from contenders import POOL_BYTES, Mooncake, Redis
from harness.command_line import output_file, print_row
from harness.mooncake import has_mooncake, start_mooncake
from harness.quarry import NAMESPACE, start_touched_cache
from harness.redis import has_redis, start_redis
from quarry_store.blocks import BlockClient


class Shape(NamedTuple):
    blocks: int
    buffers: int
    buffer_bytes: int
    group: str | None = None


SHAPES = {
    "4x256KiB": Shape(4, 1, 256 << 10),
    "8x2x128KiB": Shape(8, 2, 128 << 10, "model"),
    "512x70KB": Shape(512, 1, 70272, "model"),
    "48x2MiB": Shape(48, 1, 2 << 20),
    "32x2x1.25MiB": Shape(32, 2, 1280 << 10, "model"),
}
STEPS = ["miss", "store", "lookup", "hit"]
WARM_UP_ROUNDS = 1
# Lets a store finish its background work before the next one's turn.
PAUSE_SECONDS = 0.05

# The calls of one prompt. Each returns the number of blocks that it has found, stored or loaded.
Calls = tuple[Callable[[], int], Callable[[], int], Callable[[], int]]


class Quarry:
    def __init__(self, cleanup: ExitStack, file: Path, source: Any, target: Any) -> None:
        clients = (BlockClient(file, NAMESPACE, budget=10, lease_hits=True) for _ in range(2))
        self.writer, self.reader = map(cleanup.enter_context, clients)
        self.writer.register(source)
        self.reader.register(target)

    def calls(self, keys: list[str], shape: Shape, source: Any, target: Any) -> Calls:
        sources, targets = ([list(block) for block in pool] for pool in (source, target))

        def load() -> int:
            loaded = sum(self.reader.load(keys, targets, group=shape.group).wait().ok)
            self.reader.unlock(keys)
            return loaded

        return (
            lambda: sum(self.reader.lookup(keys, group=shape.group).wait().ok),
            lambda: sum(self.writer.store(keys, sources, group=shape.group).wait().ok),
            load,
        )


class Rival(NamedTuple):
    store: Mooncake | Redis

    def calls(self, keys: list[str], shape: Shape, source: Any, target: Any) -> Calls:
        names = [f"{key}/{number}" for key in keys for number in range(shape.buffers)]
        sources = self.store.buffers(source.reshape(len(names), -1))
        targets = self.store.targets(target.reshape(len(names), -1))
        return (
            lambda: self.store.exist(names) // shape.buffers,
            lambda: self.store.offer(names, sources, shape.buffer_bytes) // shape.buffers,
            lambda: sum(self.store.get_into(names, targets, shape.buffer_bytes)) // shape.buffers,
        )


def timed(call: Callable[[], int], expected: int) -> float:
    began = time.perf_counter()
    found = call()
    seconds = time.perf_counter() - began
    assert found == expected, f"{found} blocks, not {expected}"
    return seconds


def serve(store: Quarry | Rival, prompt: str, shape: Shape, pools: tuple[Any, Any]) -> list[float]:
    """Returns the seconds of the `STEPS` for a new prompt."""
    size = shape.blocks * shape.buffers * shape.buffer_bytes
    source, target = (pool[:size].reshape(shape[:3]) for pool in pools)
    look_up, put, load = store.calls([f"{prompt}/{at}" for at in range(shape.blocks)], shape, source, target)
    miss, stored, found = timed(look_up, 0), timed(put, shape.blocks), timed(look_up, shape.blocks)
    hit = found + timed(load, shape.blocks)
    assert np.array_equal(source, target)
    target.fill(0)
    time.sleep(PAUSE_SECONDS)
    return [miss, stored, found, hit]


def compare(stores: dict[str, Quarry | Rival], pools: tuple[Any, Any], rounds: int) -> list[dict[str, object]]:
    """Prints a table of microseconds, and returns them as rows like those of `quarry bench`."""
    seconds: dict[tuple[str, str], list[list[float]]] = {}
    for number in range(WARM_UP_ROUNDS + rounds):
        for label, shape in SHAPES.items():
            for name, store in stores.items():
                seconds.setdefault((label, name), []).append(serve(store, f"{number}/{label}", shape, pools))
    rows: list[dict[str, object]] = []
    print_row("case", *(f"{name} µs" for name in stores))
    print_row("---", *["---:"] * len(stores))
    for index, step in enumerate(STEPS):
        for label in SHAPES:
            micros = {name: 1e6 * median(it[index] for it in seconds[label, name][-rounds:]) for name in stores}
            rows += [
                {"case": f"prefix/{name}/{step}/{label}", "value": it, "unit": "us"} for name, it in micros.items()
            ]
            print_row(f"{step} {label}", *(f"{it:.0f}" for it in micros.values()))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    arguments = parser.parse_args()
    # No store has to evict.
    round_bytes = sum(shape.blocks * shape.buffers * shape.buffer_bytes for shape in SHAPES.values())
    memory_gib = 1 + (round_bytes * (WARM_UP_ROUNDS + arguments.rounds) * 5 // 4 >> 30)
    pools = np.resize(np.arange(251, dtype="u1"), POOL_BYTES), np.zeros(POOL_BYTES, "u1")
    with ExitStack() as cleanup:
        stores: dict[str, Quarry | Rival] = {
            "quarry": Quarry(cleanup, start_touched_cache(cleanup, memory_gib), *pools)
        }
        if has_mooncake():
            mooncake = Mooncake(start_mooncake(cleanup, memory_gib << 30), *pools)
            cleanup.callback(mooncake.store.close)
            stores["mooncake"] = Rival(mooncake)
        if has_redis():
            stores["redis"] = Rival(Redis(start_redis(cleanup)))
        for store in stores.values():
            if isinstance(store, Rival):
                touch_memory(store.store, pools[0], memory_gib)
        rows = compare(stores, pools, arguments.rounds)
    if arguments.out:
        arguments.out.write_text(json.dumps({"rows": rows}, indent=1))


def touch_memory(store: Mooncake | Redis, source: Any, memory_gib: int) -> None:
    """Fills most of a rival's memory once, as `start_touched_cache` does."""
    buffers = store.buffers(source.reshape(-1, 1 << 20))
    batches = [[f"{batch}/{at}" for at in range(len(buffers))] for batch in range(memory_gib * 8)]
    for keys in batches:
        store.offer(keys, buffers, 1 << 20)
    store.delete([key for keys in batches for key in keys])


if __name__ == "__main__":
    main()
