"""Sends the counters of the scheduler and of each rank along with vLLM's own, which sums them for `/metrics`."""

from collections import Counter
from collections.abc import Callable
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
from vllm.v1.kv_offload.base import OffloadingCounterMetadata

from ...._core.counters import FAMILIES, Family, Series, of_blocks
from ...._core.stats import BlockStats
from ...faults import contained

HANDOVERS = Family("quarry_handovers", "Requests whose prompt a prefill server has promised.", ("outcome",))
DROPPED = Family("quarry_dropped_values", "Values whose blocks were reused before the pool had space for them.")

# vLLM unregisters only such metrics before it makes them anew, as it does for a second engine in one process.
_PREFIX = "vllm:"


def definitions() -> dict[str, Any]:
    families = (*FAMILIES, HANDOVERS, DROPPED)
    return {_PREFIX + it.name: OffloadingCounterMetadata(it.help, it.labels) for it in families}


class Counters:
    """The counters of one client, and those that the connector adds."""

    def __init__(self, namespace: str, stats: Callable[[], BlockStats]) -> None:
        self._namespace = namespace
        self._stats = stats
        self._own: Counter[Series] = Counter()
        self._sent: dict[Series, float] = {}
        self._has_changed = True

    def add(self, family: Family, *labels: str, amount: int = 1) -> None:
        self._own[family, labels] += amount
        self.mark_changed()

    def mark_changed(self) -> None:
        """Most steps only decode, and need not read the counters."""
        self._has_changed = True

    @contained()
    def take(self) -> OffloadingConnectorStats | None:
        """The increases since the last call. A new series is included even if it is 0."""
        if not self._has_changed:
            return None
        self._has_changed = False

        increases = OffloadingConnectorStats()
        for series, value in {**of_blocks(self._namespace, self._stats()), **self._own}.items():
            if value != (sent := self._sent.get(series)):
                family, labels = series
                increases.increase_counter(_PREFIX + family.name, max(value - (sent or 0), 0), labels)
                self._sent[series] = value
        return None if increases.is_empty() else increases


class LoggedStats(OffloadingConnectorStats):
    """Keeps Quarry's many series out of the line that vLLM logs every ten seconds."""

    def reduce(self) -> dict[str, float]:
        return {name: value for name, value in super().reduce().items() if not name.startswith(f"{_PREFIX}quarry_")}
