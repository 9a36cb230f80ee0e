"""A store on the model's network, and the phases that its clients run."""

import json
import multiprocessing
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, wait
from pathlib import Path

from harness.mooncake import start_master
from harness.waits import TIMEOUT

from .clients import Placement, start, touch, work
from .cluster import Cluster
from .disks import Disks
from .figures import Call, Phase
from .network import FIRST_CLIENT, FIRST_NODE, METAS, PORT, Network, counters
from .options import Options, Verb

SAMPLE_SECONDS = 0.2
# Time for the shards to borrow the memory of new data nodes.
SETTLE_SECONDS = 2
# Mooncake fails a read that outlasts its lease, and these links are slow.
MOONCAKE_LEASE_MS = 60_000

# The keys of each call.
Batches = list[list[str]]


class Worker:
    """The process of a client."""

    def __init__(self, options: Options, placement: Placement) -> None:
        self.host = placement.host
        self.process = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        self.started = self.process.submit(start, options, placement)

    def work(self, verb: Verb, batches: Batches, period: float = 0) -> Future[list[Call]]:
        return self.process.submit(work, verb, batches, period)


class Fleet:
    def __init__(self, options: Options) -> None:
        self.options, self.network = options, Network(options)
        self.nodes: list[int] = []
        self.results: dict[str, object] = {}
        # A worker's process ends with its last reference.
        self._lenders: list[Worker] = []
        self._disks = Disks(options.dir)
        self._cluster = Cluster(self.network, disks=self._disks) if options.store in ("quarry", "engine") else None
        if options.store == "mooncake":
            master = METAS[0]
            self.network.plug(master)
            start_master(self.network.host(master), PORT, lease_ms=MOONCAKE_LEASE_MS)
        self.add_nodes(options.nodes, options.region)
        if self._cluster:
            self._cluster.create_namespaces()

    @property
    def cluster(self) -> Cluster:
        assert self._cluster, "this scenario needs Quarry"
        return self._cluster

    def add_nodes(self, count: int, mib: int) -> None:
        new = [FIRST_NODE + len(self.nodes) + at for at in range(count)]
        self.nodes += new
        for node in new:
            self.network.plug(node, self.options.mbit)
        if self._cluster:
            self._cluster.add_nodes(new, mib)
        else:
            self._lenders += self._start([Placement(node, lent_mib=mib) for node in new])
        if self.options.disk_mib_s:
            for node in new:
                self._disks.limit(self.cluster.processes[node].pid, self.options.disk_mib_s)
        time.sleep(SETTLE_SECONDS)

    def clients(self, hosts: Sequence[int] = (), states_host: bool = False) -> list[Worker]:
        """Starts a client on each host, by default on `--clients` new ones."""
        hosts = hosts or range(FIRST_CLIENT, FIRST_CLIENT + self.options.clients)
        for host in hosts:
            self.network.plug(host, self.options.client_mbit or self.options.mbit)
        return self._start([Placement(host, states_host=states_host) for host in hosts])

    def batches(self, name: object, rounds: int = 0) -> Batches:
        calls = range(rounds or self.options.rounds)
        return [[f"{name}/{call}/{at}" for at in range(self.options.batch)] for call in calls]

    def phase(
        self, name: str, verb: Verb, workers: list[Worker], batches_of: Callable[[int], Batches], period: float = 0
    ) -> None:
        """Lets worker number n make the calls of `batches_of(n)`, all at once, and records the figures."""
        batches = [batches_of(number) for number in range(len(workers))]
        call_bytes = self.options.size(verb) * len(batches[0][0])
        for touched in [worker.process.submit(touch, call_bytes) for worker in workers]:
            touched.result(TIMEOUT)
        samples, idle, began = [counters()], idle_seconds(), time.monotonic()
        jobs = [worker.work(verb, own, period) for worker, own in zip(workers, batches, strict=True)]
        while wait(jobs, SAMPLE_SECONDS).not_done and time.monotonic() < began + TIMEOUT:
            samples.append(counters())
        seconds, idle = time.monotonic() - began, idle_seconds() - idle
        samples.append(counters())
        calls, hosts = [call for job in jobs for call in job.result(0)], {worker.host for worker in workers}
        phase = Phase(self.options, verb, hosts, self.nodes, self.network.mbit, calls, samples, seconds, idle)
        self.note(name, phase.figures(is_paced=period > 0))

    def note(self, name: str, value: object) -> None:
        self.results[name] = value
        print(f"{name:18}", json.dumps(value), flush=True)

    def _start(self, placements: list[Placement]) -> list[Worker]:
        workers = [Worker(self.options, placement) for placement in placements]
        for worker in workers:
            worker.started.result(TIMEOUT)
        return workers


def idle_seconds() -> float:
    """Per core, since the machine's start. A core that waits for a disk is free for other work too."""
    idle, io_wait = map(int, Path("/proc/stat").read_text().split()[4:6])
    return (idle + io_wait) / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)
