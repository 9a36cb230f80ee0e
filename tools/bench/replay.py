#!/usr/bin/env python3
"""Replays a trace of requests on a KV cache, and prints its prefix hit rate beside that of an ideal LRU.

A trace has one request per line: {"timestamp": milliseconds, "hash_ids": [one ID per block of the prompt]}. The
Mooncake project publishes an hour of real requests in this form, under Apache-2.0: `conversation_trace.jsonl` in
`FAST25-release/traces` of github.com/kvcache-ai/Mooncake. The needs are those of `scenario.py`, and numpy.

The engines take turns. Each looks a request up, loads and checks its leading hits, and stores the rest. Requests run
one at a time and never early, so a slow machine lengthens the run but does not reorder it. Each of Quarry's data nodes
has a host and an address of its own.

The defaults model a 70B model on 1 TiB at a scale of 1:1024, where a block of 512 tokens is 160 KiB. Scaling distorts
three things:
- Slabs and the shares of a write do not shrink, so a prompt lies on fewer nodes than a real one.
  `--sample 8 --block 1280` keeps every eighth conversation, with blocks of eight times the size.
- Leases do not shrink with `--speed`. Keep `turnover_s` above 10.
- `--writes` counts days of the trace, but the write limit is still granted only every ten minutes of the run.
  `--steady` corrects that: it needs `faketime`, with which the data node's wall clock follows the trace.

of_ideal         the hit rate, over that of an ideal LRU with as much memory per copy, or with the size of the disks
payload_share    the share of the memory that holds blocks at the end
turnover_s       the time in which stores fill the memory
nodes_per_store  the data nodes that received a block of a request, on average over all stored blocks
written_mib      what Quarry's disk tiers wrote during the trace
behind_gap       blocks that were found, but after a miss
after_loss       with --kill: the shares of the blocks and of the prefix hits that remain, of each conversation's last
                 prompt without the system prompt, which the next request would store again
"""

import argparse
import json
import shutil
import sys
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from itertools import compress, cycle
from pathlib import Path
from typing import Any

import numpy as np

from fleet import caches, sandbox, trace
from fleet.cluster import Cluster
from fleet.figures import leading
from fleet.model import SETTLE_SECONDS
from fleet.network import FIRST_NODE, METAS, Network, counters
from fleet.options import MIB, Options
from fleet.trace import Request
from harness.waits import TIMEOUT

CALL_BYTES = 32 * MIB
LOOKUP_KEYS = 400
EVICTION_SECONDS = 10
# A block's content starts at one of this many offsets of the source.
OFFSETS = 1 << 20
MOONCAKE_LEASE_MS, MOONCAKE_LEASE_MS_MIN = 10_000, 2000


def chunks(keys: list[str], size: int) -> Iterator[list[str]]:
    return (keys[at : at + size] for at in range(0, len(keys), size))


class Replay:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.block_bytes = args, args.block << 10
        self.capacity: int = args.memory * MIB // self.block_bytes // args.copies
        self.ideal_capacity: int = max(self.capacity, args.disk * MIB // self.block_bytes)
        self.source = np.random.default_rng(1).integers(0, 256, self.block_bytes + OFFSETS, "u1")
        self.target = np.ones((max(1, CALL_BYTES // self.block_bytes), self.block_bytes), "u1")
        self.count: Counter[str] = Counter()
        self.nodes: list[int] = []
        self.engines = self.start()

    def start(self) -> list[caches.Engine]:
        args, target = self.args, self.target.reshape(-1)
        if args.store == "redis":
            return [caches.Redis(args.memory * MIB)]
        if args.store == "mooncake":
            lease_ms = max(MOONCAKE_LEASE_MS_MIN, round(MOONCAKE_LEASE_MS / args.speed))
            return [caches.Mooncake(args.memory * MIB, lease_ms, self.source, target, disk_bytes=args.disk * MIB)]
        network = Network(Options(copies=args.copies))
        self.cluster, self.nodes = Cluster(network, METAS[:1]), list(range(FIRST_NODE, FIRST_NODE + args.nodes))
        for node in self.nodes:
            network.plug(node, args.mbit)
        writes_per_day = args.writes * args.speed
        if args.steady:
            self.cluster.wrapper = ["faketime", "-m", "--exclude-monotonic", "-f", f"+0 x{args.speed}"]
            writes_per_day = args.writes
        disk = [f'cache.size = "{args.disk // args.nodes}MiB"', f"cache.writes_per_day = {writes_per_day}"]
        self.cluster.add_nodes(self.nodes, args.memory // args.nodes, 1, *(disk if args.disk else []))
        self.cluster.create_namespaces()
        time.sleep(SETTLE_SECONDS)
        return [caches.Quarry(target, args.parts, args.budget) for _ in range(args.engines)]

    def reach_write_limit(self) -> None:
        """Stores unrelated blocks until the disk has used up the allowance with which its node starts."""
        deadline, stored = time.monotonic() + TIMEOUT, 0
        while not self.cluster.metric(self.nodes, "quarry_datanode_disk_write_limited"):
            if time.monotonic() > deadline:
                raise TimeoutError("the disk does not reach its write limit")
            keys = [f"filler-{stored + number}" for number in range(len(self.target))]
            self.engines[0].store(keys, [self.content(key) for key in keys])
            stored += len(keys)

    def written_mib(self) -> int:
        if not self.nodes:
            return 0
        return round(self.cluster.metric(self.nodes, "quarry_datanode_disk_written_bytes_total") / MIB)

    def run(self, requests: list[Request]) -> dict[str, float]:
        if self.args.steady:
            self.reach_write_limit()
        written_before = self.written_mib()
        began = due = time.monotonic()
        previous = requests[0].seconds
        for (seconds, keys), engine in zip(requests, cycle(self.engines)):
            # A late replay catches up by at most a second.
            due, previous = max(due + (seconds - previous) / self.args.speed, time.monotonic() - 1), seconds
            time.sleep(max(0, due - time.monotonic()))
            self.store(engine, keys[self.load_prefix(engine, keys) :])
        took, count = time.monotonic() - began, self.count
        hit_rate, stored = count["hits"] / count["asked"], count["asked"] - count["hits"]
        return {
            "hit_rate": round(hit_rate, 4),
            "of_ideal": round(hit_rate / (trace.ideal_lru(requests, self.ideal_capacity) or 1), 3),
            **({} if self.args.disk else {"payload_share": round(self.held(requests) / self.capacity, 3)}),
            "turnover_s": round(took * self.capacity / stored),
            "nodes_per_store": round(count.pop("spread", 0) / stored, 1),
            **({"written_mib": self.written_mib() - written_before} if self.args.disk and self.nodes else {}),
            "seconds": round(took),
            **count,
        }

    def lose_a_node(self, requests: list[Request]) -> dict[str, float]:
        prompts = [keys for keys in {it.conversation: it.keys[1:] for it in requests}.values() if keys]

        def count_blocks_and_hits() -> tuple[int, int]:
            return self.held(requests), sum(self.load_prefix(self.engines[0], keys) for keys in prompts)

        # Counting leases every block, so eviction frees more memory for as long as it expects further stores.
        count_blocks_and_hits()
        time.sleep(EVICTION_SECONDS)
        blocks, hits = count_blocks_and_hits()
        self.cluster.kill(FIRST_NODE)
        blocks_left, hits_left = count_blocks_and_hits()
        return {"blocks": round(blocks_left / (blocks or 1), 3), "prefix_hits": round(hits_left / (hits or 1), 3)}

    def content(self, key: str) -> Any:
        return self.source[zlib.crc32(key.encode()) % OFFSETS :][: self.block_bytes]

    def load_prefix(self, engine: caches.Engine, keys: list[str]) -> int:
        """Returns the number of leading blocks that were loaded."""
        found, loaded = engine.lookup(keys), []
        for some in chunks(keys[: leading(found)], len(self.target)):
            blocks = list(self.target[: len(some)])
            done = engine.load(some, blocks)
            for key, block in compress(zip(some, blocks, strict=True), done):
                assert np.array_equal(block, self.content(key)), f"block {key} has wrong bytes"
            loaded += done
        engine.unlock(compress(keys, found))
        hits, behind_gap = leading(loaded), sum(found) - leading(found)
        self.count.update(asked=len(keys), hits=hits, behind_gap=behind_gap, failed_loads=loaded.count(False))
        return hits

    def store(self, engine: caches.Engine, keys: list[str]) -> None:
        before = counters()
        for some in chunks(keys, len(self.target)):
            self.count["failed_stores"] += engine.store(some, [self.content(key) for key in some]).count(False)
        after = counters()
        used = sum(after[node].received - before[node].received >= self.block_bytes for node in self.nodes)
        self.count["spread"] += used * len(keys)

    def held(self, requests: list[Request]) -> int:
        """The number of blocks in the cache."""
        engine, held = self.engines[0], 0
        for some in chunks(sorted({key for _, keys in requests for key in keys}), LOOKUP_KEYS):
            found = engine.lookup(some)
            engine.unlock(compress(some, found))
            held += sum(found)
        return held


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--store", choices=["quarry", "mooncake", "redis"], default="quarry")
    parser.add_argument("--kill", action="store_true", help="kills one data node at the end")
    parser.add_argument("--steady", action="store_true", help="spends the saved write allowance before the trace")
    numbers: list[tuple[str, float, str]] = [
        ("memory", 1024, "MiB in all"),
        ("disk", 0, "MiB of the disk tiers in all, for Quarry or Mooncake; their files are in memory too"),
        ("writes", 0.0, "cache.writes_per_day; 0 is no limit, and a data node's default is 3"),
        ("budget", float(caches.BUDGET_SECONDS), "seconds for each call of Quarry; an engine's default is 1"),
        ("block", 160, "KiB per block"),
        ("sample", 1, "keeps one conversation in this many"),
        ("minutes", 60.0, "of the trace"),
        ("speed", 8.0, "time compression"),
        ("nodes", 8, "Quarry's data nodes"),
        ("engines", 4, "Quarry's clients"),
        ("copies", 1, "Quarry's copies of a block"),
        ("parts", 1, "buffers per block in Quarry"),
        ("mbit", 0, "Mbit/s of a data node's link; 0 is unlimited"),
        ("least", 0.0, "exits with 1 if of_ideal is lower"),
    ]
    for name, default, meaning in numbers:
        parser.add_argument(f"--{name}", type=type(default), default=default, help=f"{meaning} [default: {default}]")
    args = parser.parse_args()
    if not args.trace.is_file():
        parser.error(f"there is no file {args.trace}")
    if too_low := [name for name, default, _ in numbers if default and getattr(args, name) <= 0]:
        parser.error(f"--{too_low[0]} must be above 0")
    if args.store != "quarry" and (args.kill or args.copies > 1 or args.writes):
        parser.error("--kill, --copies and --writes work only with Quarry")
    if args.store == "redis" and args.disk:
        parser.error("Redis has no disk tier")
    if args.kill and args.disk:
        parser.error("--kill does not work with --disk: disk.py measures restarts")
    if args.steady and not (args.disk and args.writes and args.nodes == 1 and shutil.which("faketime")):
        parser.error("--steady needs --disk, --writes, --nodes 1 and the program faketime")
    return args


def main() -> None:
    args = parse()
    requests = trace.read(args.trace, args.minutes, args.sample)
    if not requests:
        sys.exit("no request is left: raise --minutes or lower --sample")

    def benchmark() -> int:
        replay = Replay(args)
        ideal, unlimited = (trace.ideal_lru(requests, blocks) for blocks in (replay.ideal_capacity, sys.maxsize))
        print(f"{len(requests)} requests; ideal LRU {ideal:.4f}; unlimited memory {unlimited:.4f}", flush=True)
        figures = replay.run(requests)
        print(args.store, json.dumps(figures), flush=True)
        if args.kill:
            print("after_loss", json.dumps(replay.lose_a_node(requests)))
        return int(figures["of_ideal"] < args.least)

    sandbox.run(benchmark)


if __name__ == "__main__":
    main()
