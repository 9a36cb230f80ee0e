"""The supported releases of SGLang, and everything in which they differ for the adapter."""

from types import SimpleNamespace
from typing import Any

from ..._engines.releases import Engine

SGLANG = Engine(
    "SGLang",
    "sglang",
    oldest=(0, 5, 23),
    newest=(1, 0, 1),
    why_not_older="do not report whether a rank holds whole pages, which the adapter must check",
)

CONTROLLER = "sglang.srt.managers.cache_controller:HiCacheController"
HYBRID_CONTROLLER = "sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller:HybridCacheController"
RADIX_CACHE = "sglang.srt.mem_cache.unified_radix_cache:UnifiedRadixCache"
RETRIES = "sglang.srt.mem_cache.storage_prefetch:StoragePrefetchRetries"
UPDATER = "sglang.srt.model_executor.model_runner_components.weight_updater:WeightUpdater"
UPDATES = "sglang.srt.managers.scheduler_components.weight_updater"


def backend_of(controller: Any) -> Any:
    """The controller's storage backend, without the failure injector that SGLang may wrap around it."""
    backend = controller.storage_backend
    return getattr(backend, "_backend", backend)


def is_rank_replicated(config: Any) -> bool:
    """Whether all tensor-parallel ranks hold the same pages in the KV pool."""
    if SGLANG.is_before((1, 0)):
        return bool(config.is_mla_model)
    return bool(config.is_rank_replicated)


def buffers_of(pool: Any) -> list[Any]:
    """The tensors that hold the pages of a host pool."""
    if SGLANG.is_before((1, 0)) and not hasattr(pool, "get_hybrid_pool_buffer"):
        # The pool of MLA has this call only since 1.0.
        return [pool.kv_buffer]
    return list(pool.get_hybrid_pool_buffer())


def is_stored_by_every_rank(name: str, pool: Any) -> bool:
    """Whether every rank stores this pool, although only the first rank stores the replicated KV pool beside it.

    SGLang does not pass its controller to a backend, so this runs the controller's rule on a description of another
    rank. A copy of the rule would take the sharded pool of a later release for replicated.
    """
    from sglang.srt.mem_cache.hicache_storage import PoolTransfer
    from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController

    other_rank = SimpleNamespace(
        backup_skip=True,
        storage_backend_type="dynamic",
        # SGLang 0.5.23 ignores this flag.
        storage_backend=SimpleNamespace(rank_keyed_mha_drafts=True),
        mem_pool_host=SimpleNamespace(entry_map={name: SimpleNamespace(host_pool=pool)}),
    )
    return bool(HybridCacheController.should_backup(other_rank, PoolTransfer(name)))
