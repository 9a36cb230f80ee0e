#!/usr/bin/env python3
"""Times live weights on the scale model, beside raw values and gloo's broadcast. Each line of the output is JSON.

`host` has one trainer and one reader on unlimited links, `servers` many readers on slow links, and `level` a long run
of versions. The needs are those of `scenario.py`, and torch.
"""

import argparse
import json
import multiprocessing
import os
import statistics
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from fleet import sandbox
from fleet.clients import enter
from fleet.cluster import AS_ADMIN, CLUSTER_FILE, CREDENTIALS, Cluster
from fleet.network import FIRST_CLIENT, FIRST_NODE, METAS, Network, counters
from fleet.options import MIB, Options
from harness.waits import TIMEOUT

T = TypeVar("T")
NAMESPACE, ROUNDS, SERVERS, VERSIONS = "models", 7, 12, 1200
# Layers and width, for about 400, 100, 25 and 3 MiB.
LARGE, MEDIUM, SMALL, TINY = (12, 1024), (12, 512), (12, 256), (6, 128)
Size = tuple[int, int]


@cache
def client() -> Any:
    import quarry_store

    return quarry_store.connect(CLUSTER_FILE, credentials=CREDENTIALS, timeout=TIMEOUT)


@cache
def policy() -> Any:
    return client().weights(NAMESPACE, "policy")


def shapes(size: Size) -> dict[str, tuple[int, int]]:
    """The matrices of a model like Llama."""
    layers, width = size
    kinds = {"q": (1, 1), "k": (0.25, 1), "v": (0.25, 1), "o": (1, 1), "gate": (4, 1), "up": (4, 1), "down": (1, 4)}
    return {"embed_tokens.weight": (24 * width, width)} | {
        f"layers.{layer}.{kind}_proj.weight": (int(rows * width), columns * width)
        for layer in range(layers)
        for kind, (rows, columns) in kinds.items()
    }


@cache
def slices(size: Size, ranks: int = 1) -> dict[str, Any]:
    """The part of a middle rank, as tensor parallelism cuts it."""
    import torch

    from quarry_store import Slice

    parts = {}
    for name, shape in shapes(size).items():
        cut = int("o_proj" in name or "down_proj" in name)
        start, end = (shape[cut] * rank // ranks for rank in (ranks // 2, ranks // 2 + 1))
        own, offset = list(shape), [0, 0]
        own[cut], offset[cut] = end - start, start
        parts[name] = Slice(torch.ones(own, dtype=torch.bfloat16), offset, shape)
    return parts


def size_mib(size: Size, ranks: int = 1) -> float:
    return float(sum(part.tensor.nbytes for part in slices(size, ranks).values()) / MIB)


@cache
def raw_values(count: int) -> list[tuple[str, bytearray]]:
    return [(f"raw/{number}", bytearray(b"1") * MIB) for number in range(count)]


def put_raw(count: int) -> None:
    client().namespace(NAMESPACE).put_many(raw_values(count), replace=True)


def get_raw(count: int) -> None:
    assert client().namespace(NAMESPACE).get_into_many(raw_values(count), fresh=False) == [MIB] * count


def publish(size: Size) -> None:
    # One model takes all sizes.
    policy().publish(slices(size), step=0, force=True)


def read(size: Size, ranks: int = 1) -> None:
    with policy().wait() as version:
        version.read_into(slices(size, ranks))


def count_values() -> int:
    return sum(1 for _ in client().namespace(NAMESPACE).list())


def join_gloo(rank: int) -> None:
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    dist.init_process_group("gloo", init_method=Path("ranks").resolve().as_uri(), rank=rank, world_size=SERVERS + 1)


def broadcast(mib: int) -> None:
    """In buckets of 1 MiB, which is its fastest form here."""
    import torch
    import torch.distributed as dist

    for work in [dist.broadcast(it, 0, async_op=True) for it in torch.zeros(mib, MIB, dtype=torch.uint8)]:
        work.wait()


class Hosts:
    """A process on each of some hosts."""

    def __init__(self, hosts: Iterable[int]) -> None:
        # The processes are forks of one, which imports torch for all of them.
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["torch.distributed.tensor"])
        self.processes = [ProcessPoolExecutor(1, context, enter, (host,)) for host in hosts]

    def run(self, function: Callable[..., T], *arguments: object, count: int | None = None) -> list[T]:
        return [it.result(TIMEOUT) for it in [each.submit(function, *arguments) for each in self.processes[:count]]]

    def seconds(self, function: Callable[..., object], *arguments: object, count: int | None = None) -> float:
        began = time.monotonic()
        self.run(function, *arguments, count=count)
        return time.monotonic() - began


def start(nodes: int, region_mib: int, mbit: int, copies: int) -> Cluster:
    network = Network(Options())
    cluster = Cluster(network)
    for host in [*range(FIRST_NODE, FIRST_NODE + nodes), FIRST_CLIENT]:
        network.plug(host, mbit)
    # A node in service has touched its memory.
    os.environ["QUARRY_MEMORY__POPULATE"] = "true"
    cluster.add_nodes(list(range(FIRST_NODE, FIRST_NODE + nodes)), region_mib)
    settings = f"--class memory --quota {nodes * region_mib}MiB --copies {copies}"
    sandbox.retry(f"{AS_ADMIN} quarry namespace create {NAMESPACE} {settings}")
    return cluster


def report(**figures: object) -> None:
    print(json.dumps({name: round(it, 4) if isinstance(it, float) else it for name, it in figures.items()}), flush=True)


def compare(host: Hosts, own: tuple[Any, ...], raw: tuple[Any, ...], pause: float = 0) -> tuple[float, float]:
    """The median seconds of two calls that take turns."""
    rounds = []
    for _ in range(ROUNDS):
        rounds.append((host.seconds(*own), host.seconds(*raw)))
        time.sleep(pause)
    return statistics.median(it[0] for it in rounds), statistics.median(it[1] for it in rounds)


def on_host() -> None:
    start(nodes=3, region_mib=1024, mbit=0, copies=1)
    host = Hosts([FIRST_CLIENT])
    for name, size in {"large": LARGE, "small": SMALL}.items():
        [mib] = host.run(size_mib, size)
        # Freed memory rests before its next use, so the puts pause like a trainer.
        own, raw = compare(host, (publish, size), (put_raw, round(mib)), pause=5 if size == LARGE else 0)
        report(case=f"publish/{name}", mib=mib, seconds=own, raw_seconds=raw)
        for ranks in 1, 2, 4, 8, 3, 6, 16:
            [mib] = host.run(size_mib, size, ranks)
            before = counters()[FIRST_CLIENT].received
            host.run(read, size, ranks)
            per_byte = (counters()[FIRST_CLIENT].received - before) / MIB / mib
            own, raw = compare(host, (read, size, ranks), (get_raw, round(mib)))
            report(case=f"read/{name}/{ranks}", mib=mib, received_per_byte=per_byte, seconds=own, raw_seconds=raw)


def with_servers() -> None:
    start(nodes=SERVERS, region_mib=256, mbit=100, copies=1)
    trainer, servers = Hosts([FIRST_CLIENT]), Hosts(range(FIRST_NODE, FIRST_NODE + SERVERS))
    for name, size in [("medium", MEDIUM)] * 3 + [("small", SMALL)] * 3:
        [mib] = trainer.run(size_mib, size)
        published = trainer.seconds(publish, size)
        before = counters()
        every = servers.seconds(read, size)
        sent = [it.sent - before[host].sent for host, it in counters().items() if FIRST_NODE <= host < FIRST_CLIENT]
        report(
            case=f"servers/{name}",
            mib=mib,
            publish_seconds=published,
            one_seconds=servers.seconds(read, size, count=1),
            all_seconds=every,
            busiest_of_mean=max(sent) / statistics.mean(sent),
        )
    servers.processes = trainer.processes + servers.processes
    for joined in [process.submit(join_gloo, rank) for rank, process in enumerate(servers.processes)]:
        joined.result(TIMEOUT)
    report(case="gloo/small", mib=mib, all_seconds=min(servers.seconds(broadcast, round(mib)) for _ in range(2)))


def over_versions() -> None:
    cluster = start(nodes=3, region_mib=512, mbit=0, copies=2)
    host = Hosts([FIRST_CLIENT])
    for version in range(1, VERSIONS + 1):
        host.run(publish, TINY)
        host.run(read, TINY)
        # The run must outlast the two minutes for which the meta nodes keep the outcomes of commits.
        time.sleep(1.5)
        if version % (VERSIONS // 10) == 0:
            report(
                case="level",
                version=version,
                values=host.run(count_values)[0],
                metadata_kib=cluster.metric(METAS, "quarry_meta_namespace_metadata_bytes") / 1024,
                meta_node_mib=cluster.metric(METAS, "quarry_process_resident_bytes") / MIB / len(METAS),
                data_node_mib=cluster.metric([FIRST_NODE], "quarry_process_resident_bytes") / MIB,
            )


PARTS = {"host": on_host, "servers": with_servers, "level": over_versions}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=PARTS)
    part = PARTS[parser.parse_args().part]

    def benchmark() -> int:
        os.environ.update(OMP_NUM_THREADS="1", TMPDIR=os.getcwd())
        part()
        return 0

    sandbox.run(benchmark)


if __name__ == "__main__":
    main()
