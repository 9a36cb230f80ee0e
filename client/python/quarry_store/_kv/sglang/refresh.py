"""Stores a prefix again when a request has used it from SGLang's own cache.

SGLang stores each page once, and tells a backend nothing of its own hits. Quarry would therefore evict the beginning of
a conversation first, and a failed store would leave a lasting gap. A repeated store counts the pages that exist as
used, and sends only the missing ones.

All ranks must queue the same stores, so time is counted in scheduler steps. A node is a run of pages in the radix tree.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer

INTERVAL_STEPS = 64
"""A node is stored at most once in this many steps, however many requests use it."""

# Repeated stores must not lengthen a backlog, which keeps its pages from eviction.
_BACKLOG_MAX = 256


class Refresh:
    """The repeated stores of one radix cache."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._step = 0
        # The nodes that were stored or loaded within the interval, with the step of that. The oldest is first.
        self._fresh: OrderedDict[int, int] = OrderedDict()

    def step(self, loaded_nodes: Iterable[int]) -> None:
        self._step += 1
        while self._fresh and next(iter(self._fresh.values())) <= self._step - INTERVAL_STEPS:
            self._fresh.popitem(last=False)
        self._mark_fresh(loaded_nodes)

    def inserted(self, last_node: int, known_tokens: int) -> None:
        """A request has entered its tokens into the tree, which already had the first `known_tokens`."""
        cache = self._cache
        # With write-back, the pages in use have no lasting copy in the host pool.
        if cache.is_write_back or len(cache.ongoing_backup) >= _BACKLOG_MAX:
            return

        [path] = cache.tree_core.collect_path_info([last_node])
        stale = [node for node in path if node.path_end <= known_tokens and node.node_id not in self._fresh]
        self._mark_fresh(node.node_id for node in path)

        # A node counts as backed up from the start of its copy to the host, when its slots still hold other bytes.
        copying = {node for write in cache.ongoing_write_through.values() for node in write.publish_node_ids}
        stale = [node for node in stale if cache.is_backuped(node.node_id) and node.node_id not in copying]

        # Only the end of the prefix needs its window or state, which SGLang's own store of a node includes.
        tail_start = known_tokens - self._tail_tokens()
        self._store_together([node.node_id for node in stale if node.path_end <= tail_start])
        for node in stale:
            if node.path_end > tail_start:
                cache.write_backup_storage(node.node_id)

    def _store_together(self, nodes: Sequence[int]) -> None:
        """Queues one store for nodes of one path. A store per node would cost a round trip for each earlier turn."""
        if not nodes:
            return
        cache = self._cache
        contents = [cache.tree_core.build_storage_backup_spec(node, False) for node in nodes]
        slots = torch.cat([content.host_value for content in contents])
        hashes = [page for content in contents for page in content.hash_value]
        transfers = [
            PoolTransfer(pool.pool_name, keys=hashes, hit_policy=pool.hit_policy, indices_from_pool=PoolName.KV)
            for pool in cache.sidecar_pool_specs
            if pool.indices_from_pool == PoolName.KV
        ]

        # SGLang evicts only leaves, so a lock on the last node keeps them all. It unlocks when the store has ended.
        lock = cache.inc_host_lock_ref(nodes[-1]).to_dec_params()
        store = cache.cache_controller.write_storage(slots, [], hashes, extra_pools=transfers or None)
        cache.ongoing_backup[store] = (nodes[-1], lock)

    def _tail_tokens(self) -> int:
        """The longest window. A state belongs to the last token."""
        components = self._cache.components.values()
        if len(components) == 1:
            return 0
        return max(getattr(component, "sliding_window_size", 1) for component in components)

    def _mark_fresh(self, nodes: Iterable[int]) -> None:
        for node in nodes:
            self._fresh.setdefault(node, self._step)
