"""Hits on a prefix that has grown over ten turns, in two copies, with one shard and with eight. Needs numpy.

`lookup` and `hit` are what one engine waits for, as in `prefix.py`. `rate` counts the lookups per second of several
engines, and `cpu` is what the index's processes spend on one of those. Mooncake takes part if it is installed.
"""

import argparse
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

import harness_path  # noqa: F401
from contenders import Mooncake
from harness.command_line import output_file, print_row
from harness.mooncake import has_mooncake, start_mooncake
from harness.processes import Host, open_replies
from harness.quarry import start_sharded_cache
from prefix import PAUSE_SECONDS, Quarry, Rival, Shape, timed

TURNS, TURN_BLOCKS = 10, 5
SHAPE = Shape(TURNS * TURN_BLOCKS, 2, 64 << 10, "model")
COPIES = 2
NODE_BYTES = 2 << 30
ENGINES = 8
UNITS = {"lookup": "us", "hit": "us", "rate": "1/s", "cpu": "us"}


def keys_of(conversation: int) -> list[str]:
    return [f"{conversation}/{block}" for block in range(SHAPE.blocks)]


def new_pools() -> tuple[Any, Any]:
    return np.resize(np.arange(251, dtype="u1"), SHAPE[:3]), np.zeros(SHAPE[:3], "u1")


def connect(cleanup: ExitStack, name: str, address: str, pools: tuple[Any, Any]) -> Quarry | Rival:
    if name != "mooncake":
        return Quarry(cleanup, Path(address), *pools)
    mooncake = Mooncake(address, *pools, copies=COPIES)
    cleanup.callback(mooncake.store.close)
    return Rival(mooncake)


def converse(store: Quarry | Rival, number: int, pools: tuple[Any, Any]) -> dict[str, float]:
    """Stores a conversation turn by turn, and times the first hit of another engine."""
    keys = keys_of(number)
    source, target = pools
    for first in range(0, SHAPE.blocks, TURN_BLOCKS):
        turn = slice(first, first + TURN_BLOCKS)
        _, put, _ = store.calls(keys[turn], SHAPE, source[turn], target[turn])
        timed(put, TURN_BLOCKS)
    look_up, _, load = store.calls(keys, SHAPE, source, target)
    lookup = timed(look_up, SHAPE.blocks)
    hit = lookup + timed(load, SHAPE.blocks)
    assert np.array_equal(source, target)
    target.fill(0)
    time.sleep(PAUSE_SECONDS)
    return {"lookup": 1e6 * lookup, "hit": 1e6 * hit}


def engine(name: str, address: str) -> None:
    """For each input line `CONVERSATIONS SECONDS`, looks those up in turn for that long, and prints the hits."""
    results = open_replies()
    pools = new_pools()
    with ExitStack() as cleanup:
        store = connect(cleanup, name, address, pools)
        for line in sys.stdin:
            conversations, seconds = map(int, line.split())
            prompts = [keys_of(number) for number in range(conversations)]
            lookups = [store.calls(keys, SHAPE, *pools)[0] for keys in prompts]
            end = time.monotonic() + seconds
            for hits in count():
                if time.monotonic() >= end:
                    break
                assert lookups[hits % conversations]() == SHAPE.blocks
                if isinstance(store, Quarry):
                    store.reader.unlock(prompts[hits % conversations])
            print([hits], file=results)


def index_cpu_us(name: str, address: str) -> float:
    """The processor time of a store's meta nodes, or of its master."""
    mark = f"--rpc_port={address.rpartition(':')[2]}" if name == "mooncake" else f"{Path(address).parent}/meta-"
    nanoseconds = 0
    for task in Path("/proc").glob("[0-9]*/task/*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if mark.encode() in (task / "cmdline").read_bytes():
                nanoseconds += int((task / "schedstat").read_text().split()[0])
    return nanoseconds / 1e3


def crowd(name: str, address: str, conversations: int, seconds: int) -> dict[str, float]:
    with ExitStack() as cleanup, ThreadPoolExecutor(ENGINES) as threads:
        command = [sys.executable, str(Path(__file__).absolute()), "--engine", name, address]
        engines = [Host(cleanup).start("engine", *command) for _ in range(ENGINES)]
        list(threads.map(lambda it: it.request(conversations, 1), engines))
        before = index_cpu_us(name, address)
        hits = sum(threads.map(lambda it: it.request(conversations, seconds)[0], engines))
        return {"rate": hits / seconds, "cpu": (index_cpu_us(name, address) - before) / hits}


def compare(cleanup: ExitStack, rounds: int, seconds: int) -> dict[str, dict[str, float]]:
    addresses = {f"quarry{shards}": start_sharded_cache(cleanup, shards, COPIES, NODE_BYTES) for shards in (1, 8)}
    if has_mooncake():
        addresses["mooncake"] = start_mooncake(cleanup, NODE_BYTES, nodes=COPIES)
    pools = new_pools()
    stores = {name: connect(cleanup, name, address, pools) for name, address in addresses.items()}
    # The first round warms up.
    times = [{name: converse(it, number, pools) for name, it in stores.items()} for number in range(1 + rounds)][1:]
    figures = {}
    for name, address in addresses.items():
        medians = {step: median(it[name][step] for it in times) for step in times[0][name]}
        figures[name] = medians | crowd(name, address, rounds, seconds)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=int, default=5, help="the time in which the engines look up at once")
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    parser.add_argument("--engine", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.engine:
        engine(*arguments.engine)
        return
    with ExitStack() as cleanup:
        figures = compare(cleanup, arguments.rounds, arguments.seconds)
    print_row("figure", *figures)
    print_row("---", *["---:"] * len(figures))
    rows = []
    for figure, unit in UNITS.items():
        print_row(f"{figure}, {unit}", *(f"{own[figure]:.0f}" for own in figures.values()))
        for name, own in figures.items():
            rows.append({"case": f"conversation/{name}/{figure}", "value": own[figure], "unit": unit})
    if arguments.out:
        arguments.out.write_text(json.dumps({"rows": rows}, indent=1))


if __name__ == "__main__":
    main()
