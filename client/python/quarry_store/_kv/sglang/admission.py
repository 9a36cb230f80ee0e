"""Lets SGLang's hits wait for room in the host pool, and keeps them there until their requests are scheduled.

SGLang alone skips the lookup once the prompts in its prefetches fill half of the pool, and lets later loads evict the
earlier ones. With a queue, it therefore computes most of the stored prompts.

Here every request is looked up. A hit that does not fit is *parked*: it holds neither memory nor locks, but remains an
ongoing prefetch, so that SGLang's policy and aborts apply to it. An *operation* is SGLang's object for one prefetch,
a *handle* names its request, and its *anchor* is the last node that the radix tree already has of the prompt.

All ranks must decide alike. Decisions therefore use only what SGLang's ranks have agreed on. The one exception is the
length of a timeout, on whose expiry the ranks vote.
"""

import sys
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakSet

from sglang.srt.mem_cache.unified_cache.component_type import BASE_COMPONENT_TYPE

from ..._core.unused import UnusedCause
from .pace import Pace
from .room import Demand, Room

# A later pipeline stage gets the number of finished lookups from the first, and may not have queued them all yet.
_RANK_LAG_MAX = 60.0
# After this many turns without free memory, a hit takes what SGLang can give it.
_SHORTAGES_MAX = 4


class Backend(Protocol):
    """The calls of the storage backend that the admission needs."""

    pace: Pace

    def unlock_hit(self, hashes: object, transfers: object) -> None: ...

    def count_unused(self, cause: UnusedCause, pages: int) -> None: ...


@dataclass
class _Hit:
    operation: Any
    pages: int
    """The number of pages that the lookup has found."""
    start: Hashable
    demand: Demand
    shortages: int = 0
    """How often it had its turn, but stores or lookups had locked the memory."""
    awaited_stores: frozenset[int] = frozenset()
    """The stores that were queued at the last shortage."""


@dataclass
class _Loaded:
    demand: Demand
    node: int
    lock: object


class Admission:
    """The hits of one radix cache. Each is in one of four tables, and takes room unless it is parked."""

    def __init__(self, cache: Any, backend: Backend) -> None:
        self._cache = cache
        self._controller = cache.cache_controller
        self._backend = backend
        self._room = _room(cache)

        self._parked: dict[Hashable, _Hit] = {}
        # These have had their turn, and are due or in another lookup.
        self._resumed: dict[Hashable, _Hit] = {}
        self._loading: dict[Hashable, _Hit] = {}
        self._loaded: dict[Hashable, _Loaded] = {}
        # The operations of resumed hits that SGLang gets with the next finished lookups.
        self._due: list[Any] = []
        # Operations that a repetition has replaced. Their hits are not lost.
        self._replaced: WeakSet[Any] = WeakSet()

        self._own_limit = self._controller.prefetch_capacity_limit
        self._controller.prefetch_capacity_limit = sys.maxsize

    def filter_lookups(self, count: int) -> int:
        """Replaces the next `count` finished lookups by those that SGLang may act on, and returns their number."""
        queue = self._controller.prefetch_hit_queue
        operations, self._due = self._due, []
        try:
            operations.extend(queue.get(timeout=_RANK_LAG_MAX) for _ in range(count))
            operations = [operation for operation in operations if self._passes(operation)]
        except Exception:
            # SGLang now gets them all, and must not load one that was parked.
            for operation in operations:
                self._controller.terminate_prefetch(operation)
            raise
        finally:
            with queue.mutex:
                queue.queue.extendleft(reversed(operations))
        return len(operations)

    def step(self, waiting_queue: Iterable[Any]) -> list[int]:
        """Runs before each scheduling pass. Returns the nodes of the radix tree that loads have added."""
        self._backend.pace.observe()
        if not (self._parked or self._resumed or self._loading or self._loaded or self._cache._storage_prefetch_wait):
            return []
        requests = {request.cache_request_handle: request for request in waiting_queue}

        self._release_ended(requests)
        nodes = self._finish_loads(requests)
        self._resume(requests)
        self._adjust_timeouts()
        return nodes

    def close(self) -> None:
        """Leaves all requests to SGLang."""
        self._controller.prefetch_capacity_limit = self._own_limit
        for hit in [*self._parked.values(), *self._resumed.values()]:
            self._controller.terminate_prefetch(hit.operation)
        for loaded in self._loaded.values():
            self._cache.dec_host_lock_ref(loaded.node, loaded.lock)

    def _passes(self, operation: Any) -> bool:
        """Whether SGLang may act on this lookup now."""
        handle = operation.handle
        pages = operation.storage_hit_count // self._cache.page_size
        if not self._is_ongoing(operation):
            self._unlock(operation)
            if operation not in self._replaced:
                self._backend.count_unused(self._why_ended(operation), pages)
            return False

        if operation.is_terminated() or operation.storage_hit_count < self._cache.prefetch_threshold:
            self._unlock(operation)
            self._backend.count_unused("late" if operation.deadline_expired else "declined", pages)
            return True

        has_turn = handle in self._resumed or not self._parked
        shortages = self._resumed[handle].shortages if handle in self._resumed else 0
        self._forget(handle)

        prefetch = self._cache.ongoing_prefetch[handle]
        hit = _Hit(operation, pages, self._start(prefetch), self._demand(prefetch), shortages)
        if has_turn and not self._is_being_loaded(hit) and self._room.fits(hit.demand):
            if shortages == _SHORTAGES_MAX or self._evict_for(hit):
                self._room.take(hit.demand)
                self._loading[handle] = hit
                return True
            hit.shortages += 1
            hit.awaited_stores = frozenset(self._cache.ongoing_backup)

        self._parked[handle] = hit
        self._unlock(operation)
        # The prefixes that the server already has of all parked hits could fill the pool.
        self._cache.dec_host_lock_ref(prefetch.anchor_node_id, prefetch.anchor_lock_params)
        self._cache.ongoing_prefetch[handle] = prefetch._replace(anchor_lock_params=None)
        return False

    def _release_ended(self, requests: dict[Hashable, Any]) -> None:
        """Forgets the hits whose requests were scheduled or aborted, or have nothing left to load."""
        ended = [handle for handle in self._loaded if handle not in requests]
        ended += [handle for handle in self._resumed if handle not in self._cache.ongoing_prefetch]
        ended += [handle for handle, hit in self._parked.items() if not self._is_ongoing(hit.operation)]
        for handle in ended:
            self._forget(handle)

    def _finish_loads(self, requests: dict[Hashable, Any]) -> list[int]:
        """Locks the pages that have arrived, and shows them to the other requests that need them."""
        nodes = []
        starts = set()
        for handle, hit in list(self._loading.items()):
            if self._is_ongoing(hit.operation):
                continue
            self._forget(handle)
            request = requests.get(handle)
            if request is None or not self._usable_pages(hit.operation):
                continue
            request.init_next_round_input(self._cache, cow_mamba=False)
            node = request.last_host_node
            self._room.take(hit.demand)
            self._loaded[handle] = _Loaded(hit.demand, node, self._cache.inc_host_lock_ref(node).to_dec_params())
            nodes.append(node)
            starts.add(hit.start)

        if starts:
            for handle, prefetch in list(self._cache.ongoing_prefetch.items()):
                is_waiting = prefetch.host_indices is None and not prefetch.operation.is_terminated()
                if is_waiting and handle in requests and self._start(prefetch) in starts:
                    self._repeat(requests[handle])
        return nodes

    def _resume(self, requests: dict[Hashable, Any]) -> None:
        """Gives room to parked hits in the order of SGLang's queue, so that short ones cannot starve a long one."""
        for handle, request in requests.items():
            hit = self._parked.get(handle)
            if hit is None or hit.operation.is_terminated() or self._is_being_loaded(hit):
                continue
            if not self._room.fits(hit.demand):
                return
            if not hit.awaited_stores.isdisjoint(self._cache.ongoing_backup):
                return
            self._room.take(hit.demand)
            self._resumed[handle] = self._parked.pop(handle)
            # After a shortage, another lookup lets the queued ones finish first, which unlocks their anchors.
            if not hit.shortages and self._lock_anchor(request):
                self._due.append(hit.operation)
            else:
                self._repeat(request)

    def _lock_anchor(self, request: Any) -> bool:
        """Fails if the tree has gained or lost pages of this prompt since its lookup."""
        cache = self._cache
        prefetch = cache.ongoing_prefetch[request.cache_request_handle]
        request.init_next_round_input(cache, cow_mamba=False)
        if request.last_host_node != prefetch.anchor_node_id:
            return False
        lock = cache.inc_host_lock_ref(prefetch.anchor_node_id).to_dec_params()
        cache.ongoing_prefetch[request.cache_request_handle] = prefetch._replace(anchor_lock_params=lock)
        return True

    def _evict_for(self, hit: _Hit) -> bool:
        """Frees memory for this hit and the others that SGLang is about to allocate. Returns whether it suffices."""
        cache = self._cache
        host = self._controller.mem_pool_host
        hits = [hit, *(other for other in self._loading.values() if other.operation.host_indices is None)]

        needs = [(BASE_COMPONENT_TYPE, host, sum(it.pages for it in hits) * cache.page_size)]
        for component, transfers in cache.ongoing_prefetch[hit.operation.handle].comp_xfers.items():
            for transfer in transfers:
                slots = sum(it.demand.slots.get(transfer.name, 0) for it in hits)
                needs.append((component, host.entry_map[transfer.name].host_pool, slots))

        for component, pool, slots in needs:
            if pool.available_size() < slots:
                cache.evict_host(slots - pool.available_size(), component)
        return all(pool.available_size() >= slots for _, pool, slots in needs)

    def _adjust_timeouts(self) -> None:
        """Makes the policy `timeout` count only the wait for the cluster, and skip a wait that would not pay."""
        waits = self._cache._storage_prefetch_wait
        for handle, wait in list(waits.items()):
            if wait.expired:
                continue
            is_prefetching = handle in self._cache.ongoing_prefetch or handle in self._resumed
            # The hits ahead have their own timeouts, and computing them would hold up this request too.
            is_behind_others = handle in self._parked and bool(self._loading or self._resumed)
            if self._loaded or is_behind_others or not is_prefetching:
                # SGLang starts a new timer when a prefetch next holds up the request.
                del waits[handle]
            elif handle in self._loading and self._is_slower_than_computing(self._loading[handle]):
                wait.timeout_s = 0.0

    def _is_slower_than_computing(self, hit: _Hit) -> bool:
        """The timeout per token stands for the server's speed, unless it is zero."""
        seconds = hit.pages * self._cache.prefetch_timeout_per_page
        return bool(seconds) and self._backend.pace.exceeds(hit.pages, seconds)

    def _repeat(self, request: Any) -> None:
        """Ends a prefetch that has no memory yet. SGLang starts the next one before it schedules the request."""
        handle = request.cache_request_handle
        operation = self._cache.ongoing_prefetch[handle].operation
        self._replaced.add(operation)
        self._controller.terminate_prefetch(operation)
        self._cache.revoke_pending_prefetch(handle)
        self._parked.pop(handle, None)

        self._cache.storage_prefetch_retries.refetch(request.rid)
        # This repetition must not use up the few that SGLang allows for its own purposes.
        request.storage_prefetch_retry_attempts -= 1

    def _forget(self, handle: Hashable) -> None:
        """Releases all that the request's hit holds, and counts its unused pages."""
        if hit := self._parked.pop(handle, None):
            self._backend.count_unused(self._why_ended(hit.operation), hit.pages)
        if hit := self._resumed.pop(handle, None):
            self._room.release(hit.demand)
        if hit := self._loading.pop(handle, None):
            self._room.release(hit.demand)
            self._unlock(hit.operation)
            self._count_shortfall(hit)
        if loaded := self._loaded.pop(handle, None):
            self._room.release(loaded.demand)
            self._cache.dec_host_lock_ref(loaded.node, loaded.lock)

    def _count_shortfall(self, hit: _Hit) -> None:
        operation = hit.operation
        allocated = 0 if operation.host_indices is None else len(operation.hash_value)
        self._backend.count_unused("no_room", hit.pages - allocated)
        cause = self._why_ended(operation) if operation.is_terminated() else "load_failed"
        self._backend.count_unused(cause, allocated - self._usable_pages(operation))

    def _usable_pages(self, operation: Any) -> int:
        """SGLang discards a whole load if it lacks a part of its window or state."""
        loaded = operation.pool_storage_result.extra_pool_hit_pages
        if any(loaded.get(it.name, 0) < len(it.keys or ()) for it in _with_own_slots(operation)):
            return 0
        return int(operation.completed_tokens // self._cache.page_size)

    def _why_ended(self, operation: Any) -> UnusedCause:
        if operation.deadline_expired or self._cache.prefetch_stop_policy == "best_effort":
            return "late"
        return "aborted"

    def _demand(self, prefetch: Any) -> Demand:
        tree = self._cache.tree_core
        anchor = prefetch.anchor_node_id
        known = [] if tree.is_root(anchor) else [*tree.get_prefix_hash_values(anchor), *tree.get_hash_values(anchor)]
        pools = self._controller.mem_pool_host.entry_map
        slots = {
            it.name: len(it.keys or ()) * pools[it.name].host_pool.page_size
            for it in _with_own_slots(prefetch.operation)
        }
        return Demand([*known, *prefetch.operation.hash_value], slots)

    def _start(self, prefetch: Any) -> Hashable:
        """Identifies the first page of a prefetch, even before its lookup has computed the hashes."""
        return prefetch.operation.last_hash, prefetch.prefetch_key.child_key(self._cache.page_size)

    def _is_being_loaded(self, hit: _Hit) -> bool:
        return any(other.start == hit.start for other in self._loading.values())

    def _is_ongoing(self, operation: Any) -> bool:
        prefetch = self._cache.ongoing_prefetch.get(operation.handle)
        return prefetch is not None and prefetch.operation is operation

    def _unlock(self, operation: Any) -> None:
        self._backend.unlock_hit(operation.all_hash_values, operation.pool_transfers)


def _room(cache: Any) -> Room:
    """Half of each pool, as in SGLang's own limit. The other half takes the pages that the server computes."""
    host = cache.cache_controller.mem_pool_host
    tokens = host.logical_size // 2
    if not cache.is_write_back:
        # SGLang cannot evict the copy of a page that is still on the device.
        tokens = min(tokens, host.logical_size - cache.token_to_kv_pool_allocator.size_full)
    return Room(tokens // cache.page_size, {entry.name: entry.host_pool.size // 2 for entry in host.entries})


def _with_own_slots(operation: Any) -> list[Any]:
    """The transfers of windows and states. The other pools use the slot numbers of one of these, or of the KV."""
    return [it for it in operation.pool_transfers or () if it.indices_from_pool is None]
