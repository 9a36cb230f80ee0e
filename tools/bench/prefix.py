"""What an engine waits for: the lookup and load of a prompt that another engine has stored, and a lookup that misses.

`fill` is the store of an engine that has just missed the prompt itself. `hit` reads memory that the client may never
have read, and `again` repeats it. Mooncake and Redis take part if they are installed.
The stores take turns, and each figure is the median of the rounds. Needs numpy.

`quarry` and `mooncake` use loopback TCP, as if the memory were on another host. `quarry-local` takes the local path.
`quarry-pool` does so with a pool that Quarry allocates, like that of vLLM's connector.
`mooncake-daemon` and `mooncake-segment` are Mooncake's modes for the engine's own host.
"""

import argparse
import json
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import product
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from calls.contenders import Mooncake, MooncakeDaemon, Redis, new_pools
from calls.prompts import Quarry, Rival, Shape, add_store_options, print_table, timed
from harness.command_line import output_file
from harness.mooncake import shared_memory, start_daemon, start_for_own_segment, start_mooncake
from harness.quarry import empty_cache, start_touched_cache
from harness.redis import start_redis
from quarry_store._native import SharedMemory

STORES = ["quarry", "mooncake", "redis", "quarry-local", "quarry-pool", "mooncake-daemon", "mooncake-segment"]
SHAPES = {
    "4x256KiB": Shape(4, 1, 256 << 10),
    "8x2x128KiB": Shape(8, 2, 128 << 10, "model"),
    "512x70KB": Shape(512, 1, 70272, "model"),
    "48x2MiB": Shape(48, 1, 2 << 20),
    "32x2x1.25MiB": Shape(32, 2, 1280 << 10, "model"),
}
ALLOCATORS: dict[str, Callable[[int], Any]] = {"quarry-pool": SharedMemory, "mooncake-daemon": shared_memory}
STEPS = ["miss", "store", "fill", "lookup", "hit", "again"]
# Only a small store depends on an earlier miss, and large ones would double the memory.
FILL_BYTES_MAX = 8 << 20
ROUND_BYTES_MAX = 128 << 20
WARM_UP_ROUNDS = 1
# Lets a store finish its background work before the next one's turn.
PAUSE_SECONDS = 0.05

Row = dict[str, object]


class Engine(NamedTuple):
    store: Quarry | Rival
    pools: tuple[Any, Any]


def serve(engine: Engine, name: str, shape: Shape) -> dict[str, float]:
    """Returns the seconds of the `STEPS` for a new prompt."""
    store, pools = engine
    source, target = map(shape.within, pools)
    prompt = store.prompt(shape.hashes(name), shape, source, target)
    seconds = {"miss": timed(prompt.look_up, 0), "store": timed(prompt.store, shape.blocks)}
    seconds["lookup"] = timed(prompt.look_up, shape.blocks)
    seconds["hit"] = seconds["lookup"] + timed(prompt.load, shape.blocks)
    assert np.array_equal(source, target)
    target.fill(0)
    time.sleep(PAUSE_SECONDS)
    seconds["again"] = timed(prompt.look_up, shape.blocks) + timed(prompt.load, shape.blocks)
    assert np.array_equal(source, target)
    target.fill(0)
    time.sleep(PAUSE_SECONDS)

    if shape.bytes <= FILL_BYTES_MAX:
        prompt = store.prompt(shape.hashes(f"{name}/fill"), shape, source, target)
        timed(prompt.look_up_as_writer, 0)
        seconds["fill"] = timed(prompt.store_if_absent, shape.blocks)
        time.sleep(PAUSE_SECONDS)
    if isinstance(store, Quarry):
        store.check_path(shape)
    return seconds


def compare(engines: dict[str, Engine], shapes: list[str], rounds: int, clear: Callable[[], None]) -> list[Row]:
    """Prints a table of microseconds, and returns them as rows like those of `quarry bench`."""
    seconds: dict[tuple[str, str, str], list[float]] = {}
    for turn, some in enumerate(in_turns(shapes)):
        if turn:
            clear()
        for number, label, name in product(range(WARM_UP_ROUNDS + rounds), some, engines):
            for step, taken in serve(engines[name], f"{name}/{number}/{label}", SHAPES[label]).items():
                seconds.setdefault((step, label, name), []).append(taken)

    rows: list[Row] = []
    figures: dict[str, dict[str, float]] = {}
    for step, label, name in product(STEPS, shapes, engines):
        if times := seconds.get((step, label, name)):
            micros = 1e6 * median(times[-rounds:])
            rows.append({"case": f"prefix/{name}/{step}/{label}", "value": micros, "unit": "us"})
            figures.setdefault(f"{step} {label}, us", {})[name] = micros
    print_table(figures)
    return rows


def round_bytes(shapes: list[str]) -> int:
    sizes = [SHAPES[label].bytes for label in shapes]
    return sum(sizes) + sum(size for size in sizes if size <= FILL_BYTES_MAX)


def in_turns(shapes: list[str]) -> list[list[str]]:
    """Divides the shapes, because the stores together could not hold all of them at once."""
    turns: list[list[str]] = [[]]
    for label in sorted(shapes, key=lambda label: SHAPES[label].bytes):
        if round_bytes([*turns[-1], label]) > ROUND_BYTES_MAX:
            turns.append([])
        turns[-1].append(label)
    return turns


def start_rival(cleanup: ExitStack, name: str, pools: tuple[Any, Any], memory_bytes: int) -> Mooncake | Redis:
    if name == "redis":
        return Redis(start_redis(cleanup))
    if name == "mooncake":
        mooncake = Mooncake(start_mooncake(cleanup, memory_bytes), *pools)
    elif name == "mooncake-daemon":
        mooncake = MooncakeDaemon(start_daemon(cleanup, memory_bytes), *pools)
    else:
        mooncake = Mooncake(start_for_own_segment(cleanup), *pools, lent_bytes=memory_bytes)
    cleanup.callback(mooncake.store.close)
    return mooncake


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_store_options(parser, STORES)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    arguments = parser.parse_args()
    # No store has to evict.
    stored_bytes = max(map(round_bytes, in_turns(arguments.shapes))) * (WARM_UP_ROUNDS + arguments.rounds)
    memory_gib = 1 + (stored_bytes * 5 // 4 >> 30)
    ours = [name for name in arguments.stores if name.startswith("quarry")]
    with ExitStack() as cleanup:
        file = start_touched_cache(cleanup, memory_gib * len(ours)) if ours else None
        engines: dict[str, Engine] = {}
        for name in arguments.stores:
            # Pools of their own keep a store from finding the source in the CPU's cache after another's turn.
            pools = new_pools(ALLOCATORS.get(name))
            if file and name in ours:
                engines[name] = Engine(Quarry(cleanup, file, *pools, is_local=name != "quarry"), pools)
            else:
                rival = start_rival(cleanup, name, pools, memory_gib << 30)
                touch_memory(rival, pools[0], memory_gib)
                engines[name] = Engine(Rival(rival), pools)

        def clear() -> None:
            for store, _ in engines.values():
                if isinstance(store, Rival):
                    store.store.clear()
            if file:
                empty_cache(file)

        rows = compare(engines, arguments.shapes, arguments.rounds, clear)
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
