"""Hits on a prefix that has grown over ten turns, in two copies, with one shard and with eight. Needs numpy.

`lookup` and `hit` are what one engine waits for, as in `prefix.py`. `rate` counts the lookups per second of several
engines, and `cpu` is what the index's processes spend on one of those. `loaded_cpu` is the same if the engines also
load each hit. Mooncake takes part if it is installed.
"""

import argparse
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from calls.prompts import Cluster, Quarry, Rival, Shape, add_store_options, print_table, timed
from harness.command_line import output_file
from harness.mooncake import start_mooncake
from harness.processes import Host, open_replies
from harness.quarry import start_sharded_cache
from prefix import PAUSE_SECONDS

TURNS, TURN_BLOCKS = 10, 5
SHAPE = Shape(TURNS * TURN_BLOCKS, 2, 64 << 10, "model")
COPIES = 2
NODE_BYTES = 2 << 30
ENGINES = 8
SHARDS = {"quarry1": 1, "quarry8": 8}
FILLER = Shape(2000, 1, 64)
UNITS = {"lookup": "us", "hit": "us", "rate": "1/s", "cpu": "us", "loaded_cpu": "us"}


def new_pools() -> tuple[Any, Any]:
    return np.resize(np.arange(251, dtype="u1"), SHAPE[:3]), np.zeros(SHAPE[:3], "u1")


def start(cleanup: ExitStack, name: str) -> Cluster:
    if name == "mooncake":
        return Cluster(name, start_mooncake(cleanup, NODE_BYTES, nodes=COPIES), COPIES)
    return Cluster(name, start_sharded_cache(cleanup, SHARDS[name], COPIES, NODE_BYTES), COPIES)


def fill_index(store: Quarry | Rival, values: int, pools: tuple[Any, Any]) -> None:
    for first in range(0, values, FILLER.blocks):
        timed(store.prompt(FILLER.hashes(f"filler {first}"), FILLER, *map(FILLER.within, pools)).store, FILLER.blocks)


def converse(store: Quarry | Rival, number: int, pools: tuple[Any, Any]) -> dict[str, float]:
    """Stores a conversation turn by turn, and times the first hit of another engine."""
    hashes = SHAPE.hashes(number)
    source, target = pools
    for first in range(0, SHAPE.blocks, TURN_BLOCKS):
        turn = slice(first, first + TURN_BLOCKS)
        timed(store.prompt(hashes[turn], SHAPE, source[turn], target[turn]).store, TURN_BLOCKS)
    prompt = store.prompt(hashes, SHAPE, source, target)
    lookup = timed(prompt.look_up, SHAPE.blocks)
    hit = lookup + timed(prompt.load, SHAPE.blocks)
    assert np.array_equal(source, target)
    target.fill(0)
    time.sleep(PAUSE_SECONDS)
    return {"lookup": 1e6 * lookup, "hit": 1e6 * hit}


def engine(cluster: Cluster) -> None:
    """For each input line `CONVERSATIONS SECONDS LOADS`, looks those up in turn for that long, and prints the hits."""
    results = open_replies()
    pools = new_pools()
    with ExitStack() as cleanup:
        store = cluster.connect(cleanup, pools)
        for line in sys.stdin:
            conversations, seconds, loads = map(int, line.split())
            prompts = [store.prompt(SHAPE.hashes(number), SHAPE, *pools) for number in range(conversations)]
            end = time.monotonic() + seconds
            for hits in count():
                if time.monotonic() >= end:
                    break
                prompt = prompts[hits % conversations]
                assert prompt.look_up() == SHAPE.blocks
                if loads:
                    assert prompt.load() == SHAPE.blocks
                else:
                    prompt.unlock()
            print([hits], file=results)


def crowd(cluster: Cluster, conversations: int, seconds: int) -> dict[str, float]:
    index_clock = cluster.index_clock()
    with ExitStack() as cleanup, ThreadPoolExecutor(ENGINES) as threads:
        command = [sys.executable, str(Path(__file__).absolute()), "--engine", json.dumps(cluster)]
        engines = [Host(cleanup).start("engine", *command) for _ in range(ENGINES)]

        def rate_and_cpu(seconds: int, *, loads: bool) -> tuple[float, float]:
            before = index_clock()
            hits = sum(threads.map(lambda it: it.request(conversations, seconds, int(loads))[0], engines))
            return hits / seconds, 1e6 * (index_clock() - before) / hits

        # The first second warms up.
        rate_and_cpu(1, loads=True)
        rate, cpu = rate_and_cpu(seconds, loads=False)
        _, loaded_cpu = rate_and_cpu(seconds, loads=True)
        return {"rate": rate, "cpu": cpu, "loaded_cpu": loaded_cpu}


def compare(cleanup: ExitStack, arguments: argparse.Namespace) -> dict[str, dict[str, float]]:
    rounds = arguments.rounds
    clusters = [start(cleanup, name) for name in arguments.stores]
    pools = new_pools()
    stores = {it.name: it.connect(cleanup, pools) for it in clusters}
    for store in stores.values():
        fill_index(store, arguments.other_values, pools)

    # The first round warms up.
    times = [{name: converse(it, number, pools) for name, it in stores.items()} for number in range(1 + rounds)][1:]
    figures = {}
    for cluster in clusters:
        medians = {step: median(it[cluster.name][step] for it in times) for step in times[0][cluster.name]}
        figures[cluster.name] = medians | crowd(cluster, rounds, arguments.seconds)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_store_options(parser, [*SHARDS, "mooncake"])
    parser.add_argument("--other-values", type=int, default=0, help="fills each index first, such as with 1000000")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=int, default=5, help="the time in which the engines look up at once")
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    parser.add_argument("--engine", type=json.loads, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.engine:
        engine(Cluster(*arguments.engine))
        return
    with ExitStack() as cleanup:
        figures = compare(cleanup, arguments)

    rows = []
    table = {}
    for figure, unit in UNITS.items():
        table[f"{figure}, {unit}"] = {name: own[figure] for name, own in figures.items()}
        for name, own in figures.items():
            rows.append({"case": f"conversation/{name}/{figure}", "value": own[figure], "unit": unit})
    print_table(table)
    if arguments.out:
        arguments.out.write_text(json.dumps({"rows": rows}, indent=1))


if __name__ == "__main__":
    main()
