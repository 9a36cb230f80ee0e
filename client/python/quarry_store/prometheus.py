"""The statistics of clients as metrics of `prometheus_client`. See docs/use/python.md."""

import atexit
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from prometheus_client import REGISTRY, Counter, registry
from prometheus_client.core import CounterMetricFamily

from ._cluster.client import AsyncClient, Client
from ._core.forks import ForkGuard
from ._core.stats import BlockStats, Stats
from .blocks import BlockClient
from .errors import QuarryError

__all__ = ["Collector", "export"]

Source: TypeAlias = Client | AsyncClient | BlockClient
"""A client that has counters."""

_MIRROR_INTERVAL = 1.0


class _Family(NamedTuple):
    name: str
    help: str
    labels: tuple[str, ...] = ()


_Series: TypeAlias = tuple[_Family, tuple[str, ...]]

_CALLS = _Family("quarry_client_calls", "Attempts to call meta and data nodes.", ("method",))
_LIMITED = _Family("quarry_blocks_limited_jobs", "Jobs cut short by the limits of locks.", ("namespace",))
_LAPSED = _Family("quarry_blocks_lapsed_jobs", "Loads that lost a leased hit.", ("namespace",))
_UNUSED = _Family("quarry_blocks_unused_hits", "Blocks that were found and then not used.", ("namespace", "cause"))
# By the attribute that holds their value.
_OF_CONNECTION = {
    "retries": _Family("quarry_client_retries", "Retries of calls, puts and reads."),
    "written_bytes": _Family("quarry_client_fabric_written_bytes", "Bytes written to data nodes, all copies."),
    "read_bytes": _Family("quarry_client_fabric_read_bytes", "Bytes read from data nodes."),
    "fabric_failures": _Family("quarry_client_fabric_failures", "Reads and writes that failed."),
    "hedged_reads": _Family("quarry_client_hedged_reads", "Late reads that were also sent to another copy."),
    "damaged_copies": _Family("quarry_client_damaged_copies", "Copies that failed verification."),
}
_OF_JOBS = {
    attribute: _Family(f"quarry_blocks_{name}", text, ("namespace", "kind"))
    for attribute, name, text in [
        ("jobs", "jobs", "Finished lookups, loads and stores."),
        ("errors", "failed_jobs", "Jobs with an error, which counts as a miss."),
        ("blocks", "requested", "Blocks that jobs named."),
        ("succeeded", "succeeded", "Blocks that were found, loaded or stored."),
        ("bytes", "bytes", "Bytes of the blocks that were loaded or stored."),
        ("seconds", "job_seconds", "The sum of the durations of jobs."),
    ]
}


class Collector(registry.Collector):
    """Sums the counters of some clients. A closed client keeps its last counts, so that no sum falls."""

    def __init__(self, *clients: Source) -> None:
        self._counts: dict[Source, dict[_Series, float]] = {client: {} for client in clients}

    def add(self, client: Source) -> None:
        """Includes `client` in the sums. Adding it again changes nothing."""
        self._counts.setdefault(client, {})

    def collect(self) -> Iterator[CounterMetricFamily]:
        """Yields the sums. A registry calls this at each scrape."""
        families: dict[_Family, CounterMetricFamily] = {}
        for (family, labels), value in self._sums().items():
            if family not in families:
                families[family] = CounterMetricFamily(family.name, family.help, labels=family.labels)
            families[family].add_metric(labels, value)
        yield from families.values()

    def _sums(self) -> dict[_Series, float]:
        sums: dict[_Series, float] = {}
        for client, counts in list(self._counts.items()):
            with suppress(QuarryError):
                counts.update(_read(client))
            for series, value in list(counts.items()):
                sums[series] = sums.get(series, 0) + value
        return sums


_exported: dict[int, Collector] = {}
# In multiprocess mode, all counters of the library share one lock.
_fork_guard = ForkGuard()


def export(client: Source) -> None:
    """Adds `client` to the default registry, or to the files of `$PROMETHEUS_MULTIPROC_DIR` if that is set."""
    new = Collector()
    collector = _exported.setdefault(os.getpid(), new)
    if collector is new and "PROMETHEUS_MULTIPROC_DIR" in os.environ:
        _Mirror(collector).start()
    elif collector is new:
        # A forked child has inherited its parent's.
        for process in _exported.keys() - {os.getpid()}:
            with suppress(KeyError):
                REGISTRY.unregister(_exported.pop(process))
        REGISTRY.register(collector)
    collector.add(client)


class _Mirror:
    """Copies a collector's sums to the library's own counters, because only those reach the process that is scraped."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._counters: dict[_Family, Counter] = {}
        self._written: dict[_Series, float] = {}
        self._owner = os.getpid()

    def start(self) -> None:
        threading.Thread(target=self._run, name="quarry-metrics", daemon=True).start()
        atexit.register(self._copy)

    def _run(self) -> None:
        while True:
            time.sleep(_MIRROR_INTERVAL)
            self._copy()

    def _copy(self) -> None:
        if os.getpid() != self._owner:
            return
        # The engine may have removed the folder before it exits.
        with _fork_guard.lock, suppress(OSError):
            for (family, labels), value in self._collector._sums().items():
                if family not in self._counters:
                    self._counters[family] = Counter(family.name, family.help, family.labels, registry=None)
                counter = self._counters[family].labels(*labels) if labels else self._counters[family]
                counter.inc(max(value - self._written.get((family, labels), 0), 0))
                self._written[family, labels] = value


def _read(client: Source) -> dict[_Series, float]:
    if isinstance(client, BlockClient):
        return _of_blocks(client.namespace, client.stats())
    return _of_connection(client.stats())


def _of_connection(stats: Stats) -> dict[_Series, float]:
    counts: dict[_Series, float] = {(family, ()): getattr(stats, name) for name, family in _OF_CONNECTION.items()}
    counts.update({(_CALLS, (method,)): calls for method, calls in stats.calls.items()})
    return counts


def _of_blocks(namespace: str, stats: BlockStats) -> dict[_Series, float]:
    counts = _of_connection(stats.connection) if stats.connection else {}
    counts[_LIMITED, (namespace,)] = stats.limited
    counts[_LAPSED, (namespace,)] = stats.lapsed
    counts.update({(_UNUSED, (namespace, cause)): blocks for cause, blocks in stats.unused.items()})
    for kind, jobs in {"lookup": stats.lookups, "load": stats.loads, "store": stats.stores}.items():
        counts.update({(family, (namespace, kind)): getattr(jobs, name) for name, family in _OF_JOBS.items()})
    return counts
