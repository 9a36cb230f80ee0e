"""All that the adapter uses of LMCache's storage manager. Its interface for adapters shows neither L1 nor requests.

L1 is LMCache's own cache in host memory. A request's keys form a grid, with a row for each rank and object group and a
column for each chunk of the prompt.
"""

import inspect
from typing import Any, NamedTuple

from lmcache.utils import get_size_bytes
from lmcache.v1.distributed.api import ObjectKey
from lmcache.v1.distributed.storage_controllers import prefetch_controller as prefetch


class Plan(NamedTuple):
    """What LMCache would do now with the hits of a lookup."""

    loads: dict[ObjectKey, int]
    """The chunks that it would load from Quarry, and the bytes that each takes in L1."""
    resident_bytes: int
    """The size of the request's chunks that are in L1 already."""
    after_gap: int
    """The number of hits beyond the usable prefix."""


class Server:
    """The storage manager around one adapter. Only the prefetch thread may use the methods that concern requests."""

    def __init__(self, manager: Any, l1: Any, adapter_id: int) -> None:
        # The manager creates its controllers after its adapters.
        self._manager = manager
        self._l1 = l1
        self._adapter_id = adapter_id
        self._align_bytes: int = l1.get_l1_memory_desc().align_bytes

    @classmethod
    def of_caller(cls) -> "Server | None":
        """Finds the storage manager that is constructing an adapter, if there is one, on the call stack."""
        frame = inspect.currentframe()
        while frame := frame and frame.f_back:
            names = frame.f_locals
            if frame.f_code.co_name == "_build_l2_adapter" and {"manager", "adapter_id"} <= set(names):
                return cls(names["self"], names["manager"], names["adapter_id"])
        return None

    def usage(self) -> tuple[int, int]:
        """The used and the total bytes of L1."""
        used, total = self._l1.get_memory_usage()
        return used, total

    def has(self, key: ObjectKey) -> bool:
        return self._l1.get_object_state(key) is not None

    def evict_down_to(self, used_bytes: int) -> bool:
        """Runs rounds of LMCache's own eviction while they free memory. Returns whether that was enough."""
        [eviction] = (it for it in self._manager._eviction_controllers if it._l1_manager is self._l1)
        while (before := self.usage()[0]) > used_bytes:
            ratio = eviction._eviction_config.eviction_ratio
            policy = eviction._eviction_policy
            for action in policy.get_eviction_actions(ratio, key_eligible_filter=self._l1.is_key_evictable):
                eviction.execute_eviction_action(action)
            if self.usage()[0] >= before:
                return False
        return True

    def store_again(self, keys: list[ObjectKey]) -> None:
        """Hands chunks of L1 to the store controller, which locks and encodes them like new ones."""
        self._manager._store_controllers[self._l1.l1_manager_id]._listener.on_l1_keys_write_finished(keys)

    def request_of(self, lookup_id: int) -> Any:
        """The request that waits for a lookup, or None."""
        for request in self._controller._in_flight_requests.values():
            if request.inflight_lookup_tasks.get(self._adapter_id) == lookup_id:
                return request
        return None

    def loading(self) -> set[ObjectKey]:
        """The chunks that requests are loading from Quarry."""
        keys = set()
        for request in self._controller._in_flight_requests.values():
            if self._adapter_id in request.inflight_load_tasks:
                cells = request.key_states.l2_locked_keys[self._adapter_id]
                keys.update(prefetch._gather_keys(request.key_groups, cells))
        return keys

    def lock_resident(self, request: Any) -> None:
        """Locks the request's chunks that L1 has now. LMCache would drop a hit that arrived there after it looked."""
        earlier = request.key_states.l1_locked_keys.copy()
        self._controller._lock_l1_keys(request)
        self._unlock(request, earlier)

    def unlock_resident(self, request: Any) -> None:
        earlier = request.key_states.l1_locked_keys
        request.key_states.l1_locked_keys = prefetch.MapState()
        self._unlock(request, earlier)

    def plan(self, request: Any, found: Any) -> Plan:
        """Asks LMCache's prefetch policy, without acting on its answer. `found` is the bitmap of the lookup."""
        rows = request.key_groups
        hits = request.key_states.l2_locked_keys.copy()
        hits[self._adapter_id] = prefetch._scatter_bitmaps_full_global(found, len(rows), len(rows[0].keys))
        plan = self._controller._policy.plan_load(
            key_groups=rows,
            l1_locked_keys=request.key_states.l1_locked_keys,
            l2_locked_keys=hits,
            l1_manager_descs=self._controller._l1_manager_descriptors,
            l2_adapter_descs=self._controller._adapter_descriptors,
            fetching_policy=request.fetching_policy,
        )

        loads = self._sizes(rows, plan.l2_planned_keys, self._adapter_id)
        resident = self._sizes(rows, request.key_states.l1_locked_keys, self._l1.l1_manager_id)
        last_used = max(_columns(plan.l1_planned_keys.merge()) + _columns(plan.l2_planned_keys.merge()), default=-1)
        after_gap = sum(column > last_used for column in _columns(hits[self._adapter_id]))
        return Plan(loads, sum(resident.values()), after_gap)

    @property
    def _controller(self) -> Any:
        return self._manager._prefetch_controller

    def _unlock(self, request: Any, grids: Any) -> None:
        for l1_id, cells in grids.items():
            if keys := prefetch._gather_keys(request.key_groups, cells):
                self._controller._l1_managers[l1_id].finish_read(keys, request.num_kv_readers)

    def _sizes(self, rows: Any, grids: Any, tier_id: int) -> dict[ObjectKey, int]:
        sizes: dict[ObjectKey, int] = {}
        if tier_id in grids:
            for row, cells in zip(rows, grids[tier_id], strict=True):
                size = get_size_bytes(row.layout_desc.shapes, row.layout_desc.dtypes)
                sizes |= dict.fromkeys(cells.gather(row.keys), size + -size % self._align_bytes)
        return sizes


def _columns(grid: Any) -> list[int]:
    return [column for row in grid for column in row.get_indices_list()]
