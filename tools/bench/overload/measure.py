"""Runs one cell on a new cluster, inside the sandbox."""

import multiprocessing
import os
import re
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

from fleet.cluster import BLOCKS, ORIGIN
from fleet.disks import disk_bytes
from fleet.figures import ERROR_CHARS_MAX, Call
from fleet.model import idle_seconds
from fleet.network import FIRST_CLIENT, counters
from fleet.options import MIB
from harness.waits import TIMEOUT, wait_until

from . import callers
from .cell import IN_MEMORY, VALUE_BYTES, Cell, Figures
from .rig import NODES, REGION_MIB, Rig, connect, engine_traffic

PROCESSES_MAX = 4
# A value may take a sixteenth of a region.
LARGE_REGION_MIB = 1024
# Values of a full cache cannot be evicted while the grants of their slabs last.
CACHE_REST_SECONDS = 10


def measure(cell: Cell, folder: str, is_verbose: bool) -> Figures:
    if cell.name == "repair":
        return Run(
            cell, Rig(folder, NODES + 1, 'repair.holder_grace = "1s"', limited=cell.is_limited), is_verbose
        ).during_repair()

    is_in_memory = cell.workload.operation in IN_MEMORY
    rig = Rig(folder, limited=cell.is_limited, region_mib=LARGE_REGION_MIB if is_in_memory else REGION_MIB)
    run = Run(cell, rig, is_verbose)
    if cell.name == "full-cache":
        return run.beside_full_cache()
    if cell.name == "origin":
        _fill_origin(cell)
    elif is_in_memory and not cell.workload.is_write:
        callers.fill_memory(cell)
    elif not cell.workload.is_write:
        callers.fill_journals(range(cell.calls), cell.call_bytes)
    run.slow_down()
    return run.offer()


class Run:
    def __init__(self, cell: Cell, rig: Rig, is_verbose: bool) -> None:
        """Connects the callers, whose own links are unlimited."""
        self.cell, self.rig = cell, rig
        has_gateway = cell.workload.operation in ("S3 put", "S3 get")
        count = 1 if has_gateway else min(cell.callers, PROCESSES_MAX)
        self.hosts = range(FIRST_CLIENT, FIRST_CLIENT + count)
        self.processes = [ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) for _ in self.hosts]

        starts = []
        for at, host in enumerate(self.hosts):
            rig.network.plug(host)
            numbers = range(at, cell.callers, count)
            starts.append(self.processes[at].submit(callers.start, cell, host, numbers, is_verbose))
        if has_gateway:
            rig.start_gateway(FIRST_CLIENT)
        for start in starts:
            start.result(TIMEOUT)

    def slow_down(self) -> None:
        self.rig.slow_down(self.cell.bottleneck, self.cell.mib_s * self.cell.workload.copies)

    def offer(self) -> Figures:
        cell, before, began = self.cell, self._counts(), time.monotonic()
        jobs = [process.submit(callers.offer, cell, began) for process in self.processes]
        calls = [call for job in jobs for call in job.result(cell.patience + TIMEOUT)]
        seconds = time.monotonic() - began
        spent = {name: count - before[name] for name, count in self._counts().items()}

        done = sum(cell.call_bytes * sum(call.done) / len(call.done) for call in calls)
        useful = done + spent["repaired"] / cell.workload.copies
        more = {"repair's share": 1 - done / useful} if spent["repaired"] else {}
        return Figures(
            useful=cell.useful(useful, seconds),
            wire=spent["wire"] / done if done else float("inf"),
            disk=spent["disk"] / useful if useful else float("inf"),
            calls=len(calls),
            slowest_s=max(call.seconds for call in calls),
            cpu_s=spent["cpu"],
            cpu_idle=spent["idle"] / seconds,
            errors=count_errors(calls),
            more=more,
        )

    def during_repair(self) -> Figures:
        """The lost node had a copy of half of an earlier checkpoint of the same size."""
        rig = self.rig
        callers.fill_journals(range(self.cell.calls, 2 * self.cell.calls), self.cell.call_bytes)
        lost = rig.nodes.pop()
        self.slow_down()
        rig.cluster.stop(lost)
        wait_until(lambda: rig.meta_metric("repairs_total") > 0, "the start of the repair")

        figures = self.offer()
        wait_until(lambda: rig.meta_metric("durable_values.*under_replicated") == 0, "the end of the repair")
        return figures

    def beside_full_cache(self) -> Figures:
        with connect() as client:
            cache, value = client.namespace(BLOCKS), bytes(MIB)
            for first in range(0, NODES * REGION_MIB, 16):
                cache.put_many({f"old/{first + at}": value for at in range(16)}, timeout=TIMEOUT)
        time.sleep(CACHE_REST_SECONDS)
        self.slow_down()

        before = _cached_bytes()
        with engine_traffic() as engine:
            figures = self.offer()
        return replace(figures, more={"evicted": 1 - _cached_bytes() / before, **engine.shares()})

    def _counts(self) -> dict[str, float]:
        is_write, links = self.cell.workload.is_write, counters()
        return {
            "wire": sum(links[host].sent if is_write else links[host].received for host in self.hosts),
            "disk": disk_bytes(self.rig.pids(), is_write),
            "cpu": _cpu_seconds(),
            "idle": idle_seconds(),
            "repaired": self.rig.meta_metric("repaired_bytes_total"),
        }


def _fill_origin(cell: Cell) -> None:
    for number in range(cell.calls):
        with (ORIGIN / callers.key_of(number)).open("wb") as file:
            file.write(callers.content(number, cell.call_bytes))
            # The nodes must read from the disk, and not from the page cache.
            file.flush()
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _cached_bytes() -> int:
    """Includes the engine's new blocks, so that the save is not charged with the values that they replaced."""
    with connect() as client:
        return sum(MIB if key.startswith("old/") else VALUE_BYTES for key in client.namespace(BLOCKS).list())


def count_errors(calls: list[Call]) -> dict[str, int]:
    """Messages that differ only in their numbers are of one kind, for which the first one stands."""
    kinds = defaultdict(list)
    for call in calls:
        if not all(call.done):
            message = call.error[:ERROR_CHARS_MAX]
            kinds[re.sub(r"\w*\d[\w.]*", "", message)].append(message)
    return {messages[0]: len(messages) for messages in kinds.values()}


def _cpu_seconds() -> float:
    """Of all processes in the sandbox."""
    rows = [path.read_text().rpartition(")")[2].split() for path in Path("/proc").glob("[0-9]*/stat")]
    return sum(int(row[11]) + int(row[12]) for row in rows) / os.sysconf("SC_CLK_TCK")
