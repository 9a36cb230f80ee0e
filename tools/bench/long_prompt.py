"""What the lookup of one long prompt costs: 2,048 blocks of 2.25 MiB, as vLLM has for 32,768 tokens of Qwen3-8B.

Each round is the first hit of a new engine, and a figure is the median of the rounds. The stores run one after another,
in 6 GiB each. `--buffers 2 --buffer-kib 2` is a short form with as many parts. Needs numpy.
"""

import argparse
import time
from collections.abc import Iterator
from contextlib import ExitStack
from statistics import median
from typing import Any

import numpy as np

from calls.prompts import Cluster, Shape, add_store_options, print_table, timed
from harness.mooncake import start_mooncake
from harness.quarry import start_sharded_cache

BLOCKS = 2048
# vLLM stores the blocks of each step of 8,192 tokens together.
STEP_BLOCKS = 512


def start(cleanup: ExitStack, name: str, shape: Shape) -> Cluster:
    memory_bytes = (1 + (shape.bytes * 5 // 4 >> 30)) << 30
    if name == "mooncake":
        return Cluster(name, start_mooncake(cleanup, memory_bytes), 1)
    return Cluster(name, start_sharded_cache(cleanup, 1, 1, memory_bytes), 1)


def first_hits(cluster: Cluster, shape: Shape, rounds: int) -> Iterator[dict[str, float]]:
    """Stores the prompt, and yields the seconds of each round."""
    hashes = shape.hashes("prompt")
    # All blocks are stored from the same bytes, and none is loaded.
    pools = np.ones(shape.buffer_bytes, "u1"), np.zeros(shape.buffer_bytes, "u1")
    blocks: Any = np.broadcast_to(pools[0], shape[:3])
    step = blocks[:STEP_BLOCKS]
    with ExitStack() as cleanup:
        store = cluster.connect(cleanup, pools)
        for first in range(0, BLOCKS, STEP_BLOCKS):
            timed(store.prompt(hashes[first : first + STEP_BLOCKS], shape, step, step).store, STEP_BLOCKS)

    index_clock = cluster.index_clock()
    for _ in range(rounds):
        with ExitStack() as cleanup:
            store = cluster.connect(cleanup, pools)
            # A miss opens the connections.
            timed(store.prompt(shape.hashes("unknown"), shape, blocks, blocks).look_up, 0)
            prompt = store.prompt(hashes, shape, blocks, blocks)

            index_before, client_before = index_clock(), time.process_time()
            seconds = timed(prompt.look_up, BLOCKS)
            client, index = time.process_time() - client_before, index_clock() - index_before
            prompt.unlock()
        yield {"lookup": seconds, "client's CPU": client, "index's CPU": index}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_store_options(parser, ["quarry", "mooncake"])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--buffers", type=int, default=1, help="of each block")
    parser.add_argument("--buffer-kib", type=int, default=2304)
    arguments = parser.parse_args()
    shape = Shape(BLOCKS, arguments.buffers, arguments.buffer_kib << 10)

    figures: dict[str, dict[str, float]] = {}
    for name in arguments.stores:
        with ExitStack() as cleanup:
            rounds = list(first_hits(start(cleanup, name, shape), shape, arguments.rounds))
        for figure in rounds[0]:
            figures.setdefault(f"{figure}, us", {})[name] = 1e6 * median(it[figure] for it in rounds)
    print_table(figures)


if __name__ == "__main__":
    main()
