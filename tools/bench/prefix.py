"""What an engine waits for: the lookup and load of a prompt that another engine has stored, and a lookup that misses.

`fill` is the store of an engine that has just missed the prompt itself. Mooncake and Redis take part if they are
installed. The stores take turns, and each figure is the median of the rounds. Needs numpy.
"""

import argparse
import json
import time
from contextlib import ExitStack
from itertools import product
from statistics import median
from typing import Any

import numpy as np

from calls.contenders import POOL_BYTES, Mooncake, Redis
from calls.prompts import Quarry, Rival, Shape, add_store_options, print_table, timed
from harness.command_line import output_file
from harness.mooncake import start_mooncake
from harness.quarry import start_touched_cache
from harness.redis import start_redis

SHAPES = {
    "4x256KiB": Shape(4, 1, 256 << 10),
    "8x2x128KiB": Shape(8, 2, 128 << 10, "model"),
    "512x70KB": Shape(512, 1, 70272, "model"),
    "48x2MiB": Shape(48, 1, 2 << 20),
    "32x2x1.25MiB": Shape(32, 2, 1280 << 10, "model"),
}
STEPS = ["miss", "store", "fill", "lookup", "hit"]
# Only a small store depends on an earlier miss, and large ones would double the memory.
FILL_BYTES_MAX = 8 << 20
WARM_UP_ROUNDS = 1
# Lets a store finish its background work before the next one's turn.
PAUSE_SECONDS = 0.05


def serve(store: Quarry | Rival, name: str, shape: Shape, pools: tuple[Any, Any]) -> dict[str, float]:
    """Returns the seconds of the `STEPS` for a new prompt."""
    source, target = map(shape.within, pools)
    prompt = store.prompt(shape.hashes(name), shape, source, target)
    seconds = {"miss": timed(prompt.look_up, 0), "store": timed(prompt.store, shape.blocks)}
    seconds["lookup"] = timed(prompt.look_up, shape.blocks)
    seconds["hit"] = seconds["lookup"] + timed(prompt.load, shape.blocks)
    assert np.array_equal(source, target)
    target.fill(0)
    time.sleep(PAUSE_SECONDS)

    if shape.bytes <= FILL_BYTES_MAX:
        prompt = store.prompt(shape.hashes(f"{name}/fill"), shape, source, target)
        timed(prompt.look_up_as_writer, 0)
        seconds["fill"] = timed(prompt.store_if_absent, shape.blocks)
        time.sleep(PAUSE_SECONDS)
    return seconds


def compare(
    stores: dict[str, Quarry | Rival], shapes: list[str], pools: tuple[Any, Any], rounds: int
) -> list[dict[str, object]]:
    """Prints a table of microseconds, and returns them as rows like those of `quarry bench`."""
    seconds: dict[tuple[str, str, str], list[float]] = {}
    for number, label, name in product(range(WARM_UP_ROUNDS + rounds), shapes, stores):
        for step, taken in serve(stores[name], f"{number}/{label}", SHAPES[label], pools).items():
            seconds.setdefault((step, label, name), []).append(taken)

    rows: list[dict[str, object]] = []
    figures: dict[str, dict[str, float]] = {}
    for step, label, name in product(STEPS, shapes, stores):
        if times := seconds.get((step, label, name)):
            micros = 1e6 * median(times[-rounds:])
            rows.append({"case": f"prefix/{name}/{step}/{label}", "value": micros, "unit": "us"})
            figures.setdefault(f"{step} {label}, us", {})[name] = micros
    print_table(figures)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_store_options(parser, ["quarry", "mooncake", "redis"])
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    arguments = parser.parse_args()
    # No store has to evict.
    sizes = [SHAPES[label].bytes for label in arguments.shapes]
    round_bytes = sum(sizes) + sum(size for size in sizes if size <= FILL_BYTES_MAX)
    memory_gib = 1 + (round_bytes * (WARM_UP_ROUNDS + arguments.rounds) * 5 // 4 >> 30)
    pools = np.resize(np.arange(251, dtype="u1"), POOL_BYTES), np.zeros(POOL_BYTES, "u1")
    with ExitStack() as cleanup:
        stores: dict[str, Quarry | Rival] = {}
        if "quarry" in arguments.stores:
            stores["quarry"] = Quarry(cleanup, start_touched_cache(cleanup, memory_gib), *pools)
        if "mooncake" in arguments.stores:
            mooncake = Mooncake(start_mooncake(cleanup, memory_gib << 30), *pools)
            cleanup.callback(mooncake.store.close)
            stores["mooncake"] = Rival(mooncake)
        if "redis" in arguments.stores:
            stores["redis"] = Rival(Redis(start_redis(cleanup)))
        for store in stores.values():
            if isinstance(store, Rival):
                touch_memory(store.store, pools[0], memory_gib)
        rows = compare(stores, arguments.shapes, pools, arguments.rounds)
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
