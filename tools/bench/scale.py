#!/usr/bin/env python3
"""Measures what many regions and many clients cost Quarry's processes. The needs are those of scenario.py.

readers  the file descriptors that a reader costs a data node of 32 regions
crowd    many data nodes and clients, through their start, a node's death and a change of leader

Each step prints one line of JSON. The exit code is 1 if a call failed or a value was lost.
"""

import argparse
import json
import os
import re
import resource
import secrets
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from itertools import count, islice
from multiprocessing import get_context
from pathlib import Path
from typing import ClassVar

import quarry_store
from fleet import sandbox
from fleet.cluster import BLOCKS, CLUSTER_FILE, CREDENTIALS, Cluster
from fleet.network import FIRST_NODE, METAS, Network
from fleet.options import MIB, Options
from harness.waits import TIMEOUT, wait_until

REGIONS = 32
BLOCK = secrets.token_bytes(16 << 10)
CALL_SECONDS = 60
CLIENTS_PER_PROCESS = 32
# What a put and a get came to, and their seconds.
Round = tuple[Counter[str], float]


def connect() -> quarry_store.Client:
    return quarry_store.connect(CLUSTER_FILE, credentials=CREDENTIALS, timeout=CALL_SECONDS, window_bytes=64 * MIB)


def report(step: str, **figures: object) -> None:
    print(json.dumps({"step": step, **figures}), flush=True)


class Fleet:
    def __init__(self, metas: int, copies: int) -> None:
        self.network = Network(Options(copies=copies, least=1))
        self.metas = METAS[:metas]
        self.cluster = Cluster(self.network, self.metas)
        self.numbers = count(FIRST_NODE)
        self.lent = 0

    def join(self, nodes: int, mib: int, regions: int = 1) -> None:
        """Starts data nodes, and waits until the shard has all their memory."""
        added = list(islice(self.numbers, nodes))
        for node in added:
            self.network.plug(node)
        self.cluster.add_nodes(added, mib, regions)
        self.lent += nodes * regions * mib * MIB
        wait_until(lambda: self.total("meta_space_bytes") >= self.lent, "the shard to get the new memory")

    def total(self, series: str) -> float:
        return sum(self.metric(meta, series) for meta in self.metas)

    def metric(self, host: int, series: str) -> float:
        values = re.findall(rf"^quarry_{re.escape(series)}\S* (\S+)$", self.cluster.metrics(host), re.M)
        return sum(map(float, values))

    def leader(self) -> int:
        """The meta node that leads the shard, which alone reports its memory."""
        return max(self.metas, key=lambda meta: self.metric(meta, "meta_space_bytes"))

    def meta_seconds(self, work: Callable[[], object]) -> float:
        """The CPU time that the meta nodes use during `work`."""

        def used() -> float:
            # The clock of another process, as clock_getcpuclockid(3) names it.
            return sum(time.clock_gettime(~self.cluster.processes[meta].pid << 3 | 2) for meta in self.metas)

        before = used()
        work()
        return used() - before

    def files(self, host: int) -> int:
        return len(os.listdir(f"/proc/{self.cluster.processes[host].pid}/fd"))

    def resident_mib(self, host: int) -> int:
        pages = int(Path(f"/proc/{self.cluster.processes[host].pid}/statm").read_text().split()[1])
        return pages * resource.getpagesize() // MIB


def readers(_: argparse.Namespace) -> int:
    fleet, block, clients = Fleet(metas=1, copies=1), bytes(128 << 10), 8
    fleet.join(1, 32, REGIONS)
    fleet.cluster.create_namespaces()
    batches = [[f"{batch}-{number}" for number in range(256)] for batch in range(22)]
    with connect() as writer:
        for keys in batches:
            writer.namespace(BLOCKS).put_many(dict.fromkeys(keys, block))

    def read() -> tuple[quarry_store.Client, int]:
        client = connect()
        values = (value for keys in batches * 2 for value in client.namespace(BLOCKS).get_many(keys, fresh=False))
        return client, sum(value is None for value in values)

    # The first reader also makes the node open its stripes, which all readers share.
    connected = [read()]
    before = fleet.files(FIRST_NODE)
    connected += [read() for _ in range(clients)]
    misses = sum(missed for _, missed in connected)
    report("readers", regions=REGIONS, files_each=(fleet.files(FIRST_NODE) - before) / clients, misses=misses)
    return int(misses > 0)


class Host:
    """The clients of one process."""

    spaces: ClassVar[list[quarry_store.Namespace]] = []
    written: ClassVar[dict[int, list[str]]] = {}

    @classmethod
    def connect(cls, clients: int) -> None:
        with ThreadPoolExecutor(clients) as pool:
            cls.spaces += pool.map(lambda _: connect().namespace(BLOCKS), range(clients))

    @classmethod
    def work(cls, period: float) -> list[Round]:
        """Each client puts two batches, and after each gets the last batch of another client."""
        numbers = range(len(cls.spaces))
        with ThreadPoolExecutor(len(numbers)) as pool:
            return [done for _ in range(2) for done in pool.map(partial(cls._round, period), numbers)]

    @classmethod
    def _round(cls, period: float, number: int) -> Round:
        time.sleep(period * secrets.SystemRandom().random())
        keys, began = [secrets.token_hex(16) for _ in range(4)], time.monotonic()
        try:
            cls.spaces[number].put_many(dict.fromkeys(keys, BLOCK))
            cls.written[number] = keys
            values = cls.spaces[number].get_many(cls.written.get((number + 1) % len(cls.spaces), keys), fresh=False)
            tally = Counter("hits" if value is not None and bytes(value) == BLOCK else "misses" for value in values)
        except quarry_store.QuarryError as error:
            tally = Counter([type(error).__name__])
        return tally, time.monotonic() - began


def crowd(args: argparse.Namespace) -> int:
    fleet, began = Fleet(metas=3, copies=2), time.monotonic()
    fleet.join(args.nodes, 256)
    fleet.cluster.create_namespaces()
    report("the nodes start", nodes=args.nodes, seconds=round(time.monotonic() - began, 1))
    sizes = [min(CLIENTS_PER_PROCESS, args.clients - first) for first in range(0, args.clients, CLIENTS_PER_PROCESS)]
    hosts, began = [ProcessPoolExecutor(1, get_context("spawn")) for _ in sizes], time.monotonic()
    for connected in [host.submit(Host.connect, size) for host, size in zip(hosts, sizes, strict=True)]:
        connected.result(TIMEOUT)
    report("the clients start", clients=args.clients, seconds=round(time.monotonic() - began, 1))
    faults = 0

    def phase(step: str) -> None:
        nonlocal faults
        rounds: list[Round] = []

        def work() -> None:
            for done in [host.submit(Host.work, args.period) for host in hosts]:
                rounds.extend(done.result(TIMEOUT))

        cpu = fleet.meta_seconds(work)
        tally = sum((tally for tally, _ in rounds), Counter[str]())
        ms = sorted(round(1000 * seconds) for _, seconds in rounds)
        faults += tally.total() - tally["hits"]
        leader = fleet.leader()
        costs = {"leader_mib": fleet.resident_mib(leader), "leader_files": fleet.files(leader)}
        report(step, **tally, median_ms=ms[len(ms) // 2], max_ms=ms[-1], meta_cpu_seconds=round(cpu, 1), **costs)

    phase("all put and get")
    fleet.cluster.processes[FIRST_NODE].kill()
    phase("a data node dies")
    leader = fleet.leader()
    fleet.cluster.processes[leader].kill()
    fleet.metas = tuple(meta for meta in fleet.metas if meta != leader)
    phase("the shard's leader dies")
    return int(faults > 0)


def main() -> None:
    cases = {case.__name__: case for case in (readers, crowd)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=cases)
    parser.add_argument("--nodes", type=int, default=64, help="data nodes of the crowd, 3 to 128 [default: 64]")
    parser.add_argument("--clients", type=int, default=256, help="clients of the crowd [default: 256]")
    parser.add_argument(
        "--period", type=float, default=10, help="the longest pause of a client, in seconds [default: 10]"
    )
    args = parser.parse_args()
    if not 3 <= args.nodes <= 128 or args.clients < 1 or args.period < 0:
        parser.error("the crowd needs 3 to 128 nodes, a client, and a period of 0 or more")
    # A process holds many clients, and each raises the limit only for its own endpoints.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    sandbox.run(lambda: cases[args.case](args))


if __name__ == "__main__":
    main()
