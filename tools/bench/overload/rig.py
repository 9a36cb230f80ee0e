"""A small cluster whose links or disks can be slowed down, and the traffic of an engine beside its load."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fleet.cluster import AS_ADMIN, CLUSTER_FILE, CREDENTIALS, DURABLE, MODELS, Cluster
from fleet.disks import Disks
from fleet.model import SETTLE_SECONDS
from fleet.network import FIRST_NODE, METAS, Network
from fleet.options import MIB, OBJECT_COPIES, Options
from fleet.sandbox import retry

from .cell import VALUE_BYTES

if TYPE_CHECKING:
    from quarry_store import Client

GATEWAY_SOCKET = "gateway.sock"
NODES, REGION_MIB = 3, 512
ENGINE_PAUSE_SECONDS = 0.25


def connect() -> "Client":
    import quarry_store

    return quarry_store.connect(CLUSTER_FILE, credentials=CREDENTIALS)


class Rig:
    """It starts without a bottleneck, so that a workload's data is quickly stored."""

    def __init__(
        self, folder: str, nodes: int = NODES, *meta_settings: str, limited: bool = False, region_mib: int = REGION_MIB
    ) -> None:
        self.network, self.disks = Network(Options(limited=limited)), Disks(folder)
        self.cluster = Cluster(self.network, METAS[:1], self.disks, meta_settings)
        self.nodes = list(range(FIRST_NODE, FIRST_NODE + nodes))
        for node in self.nodes:
            self.network.plug(node)
        self.cluster.add_nodes(self.nodes, region_mib)

        self.cluster.create_namespaces()
        retry(f"{AS_ADMIN} quarry namespace create {DURABLE} --class durable --copies {OBJECT_COPIES}")
        retry(f"{AS_ADMIN} quarry namespace create {MODELS} --class memory --copies {OBJECT_COPIES} --quota 1TiB")
        time.sleep(SETTLE_SECONDS)

    def pids(self) -> list[int]:
        return [self.cluster.processes[node].pid for node in self.nodes]

    def slow_down(self, bottleneck: str, mib_s: float) -> None:
        """Shares `mib_s` evenly among the data nodes' links or disks."""
        share = mib_s / len(self.nodes)
        for node, pid in zip(self.nodes, self.pids(), strict=True):
            if bottleneck == "links":
                self.network.shape(node, share * MIB * 8 / 1e6)
            else:
                self.disks.limit(pid, share)

    def add_node(self, disk_mib_s: float) -> None:
        """Its link is like that of the first node."""
        node = self.nodes[-1] + 1
        self.network.plug(node)
        self.network.shape(node, self.network.mbit[FIRST_NODE])
        self.cluster.add_nodes([node], REGION_MIB)
        self.disks.limit(self.cluster.processes[node].pid, disk_mib_s)
        self.nodes.append(node)

    def start_gateway(self, host: int) -> None:
        command = f"quarry gateway --socket {GATEWAY_SOCKET} --cluster {CLUSTER_FILE} --credentials {CREDENTIALS}"
        self.network.host(host).start("gateway", *command.split()).wait_until_ready(Path(GATEWAY_SOCKET).exists)

    def meta_metric(self, name: str) -> float:
        return self.cluster.metric(METAS[:1], f"quarry_meta_{name}")


@dataclass
class EngineCounts:
    offered: int = 0
    stored: int = 0
    loaded: int = 0

    def shares(self) -> dict[str, float]:
        return {"stored": self.stored / (self.offered or 1), "loaded": self.loaded / (self.stored or 1)}


@contextmanager
def engine_traffic() -> Iterator[EngineCounts]:
    """Meanwhile, a block client with the default budget stores one block after the other, and loads it back."""
    from quarry_store.blocks import BlockClient

    engine = BlockClient(CLUSTER_FILE, credentials=CREDENTIALS)
    counts, ended = EngineCounts(), threading.Event()

    def serve() -> None:
        while not ended.wait(ENGINE_PAUSE_SECONDS):
            counts.offered += 1
            keys, target = [f"block{counts.offered}"], bytearray(VALUE_BYTES)
            block = counts.offered.to_bytes(4) * (VALUE_BYTES // 4)
            if not all(engine.store(keys, [block]).wait().ok):
                continue
            counts.stored += 1
            if all(engine.load(keys, [target]).wait().ok):
                assert target == block, f"{keys[0]} came back with other bytes"
                counts.loaded += 1

    with ThreadPoolExecutor(1) as thread:
        served = thread.submit(serve)
        try:
            yield counts
        finally:
            ended.set()
        served.result()
