"""The statistics of clients as metrics of `prometheus_client`. See docs/use/python.md."""

import atexit
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TypeAlias

from prometheus_client import REGISTRY, Counter, registry
from prometheus_client.core import CounterMetricFamily

from ._cluster.client import AsyncClient, Client
from ._core.counters import Family, Series, of_blocks, of_connection
from ._core.forks import ForkGuard
from .blocks import BlockClient
from .errors import QuarryError

__all__ = ["Collector", "export"]

Source: TypeAlias = Client | AsyncClient | BlockClient
"""A client that has counters."""

_MIRROR_INTERVAL = 1.0


class Collector(registry.Collector):
    """Sums the counters of some clients. A closed client keeps its last counts, so that no sum falls."""

    def __init__(self, *clients: Source) -> None:
        self._counts: dict[Source, dict[Series, float]] = {client: {} for client in clients}

    def add(self, client: Source) -> None:
        """Includes `client` in the sums. Adding it again changes nothing."""
        self._counts.setdefault(client, {})

    def collect(self) -> Iterator[CounterMetricFamily]:
        """Yields the sums. A registry calls this at each scrape."""
        families: dict[Family, CounterMetricFamily] = {}
        for (family, labels), value in self._sums().items():
            if family not in families:
                families[family] = CounterMetricFamily(family.name, family.help, labels=family.labels)
            families[family].add_metric(labels, value)
        yield from families.values()

    def _sums(self) -> dict[Series, float]:
        sums: dict[Series, float] = {}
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
        self._counters: dict[Family, Counter] = {}
        self._written: dict[Series, float] = {}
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


def _read(client: Source) -> dict[Series, float]:
    if isinstance(client, BlockClient):
        return of_blocks(client.namespace, client.stats())
    return of_connection(client.stats())
