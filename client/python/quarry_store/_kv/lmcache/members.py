"""The members of LMCache that the adapter and the connector use outside its interfaces, and their check at the start.

A missing one would otherwise show only under load, or leave a request's keys without its weights.
"""

import dis
import inspect
import pkgutil
from collections.abc import Mapping
from typing import TypeAlias

Members: TypeAlias = Mapping[str, tuple[str, ...]]
"""The names in each module or class."""

_DISTRIBUTED = "lmcache.v1.distributed"
_CONTROLLERS = f"{_DISTRIBUTED}.storage_controllers"
_PREFETCH = f"{_CONTROLLERS}.prefetch_controller"
_VLLM = "lmcache.integration.vllm"

ADAPTER_MEMBERS: Members = {
    "lmcache.lmcache_native:Bitmap": ("batched_set", "gather", "get_indices_list"),
    "lmcache.v1.memory_management:MemoryObj": ("data_ptr", "get_dtypes", "get_shapes", "get_size"),
    f"{_DISTRIBUTED}.l2_adapters.config:L2AdapterConfigBase": ("serde_config",),
    f"{_DISTRIBUTED}.internal_api:L1ManagerInterface": (
        *("finish_read", "get_l1_memory_desc", "get_memory_usage"),
        *("is_key_evictable", "l1_manager_id"),
    ),
    f"{_DISTRIBUTED}.storage_manager:StorageManager": (
        *("_build_l2_adapter", "_eviction_controllers"),
        *("_prefetch_controller", "_store_controllers"),
    ),
    f"{_CONTROLLERS}.eviction_controller:L1EvictionController": (
        *("_eviction_config", "_eviction_policy"),
        *("_l1_manager", "execute_eviction_action"),
    ),
    f"{_CONTROLLERS}.store_controller:StoreController": ("_listener",),
    f"{_CONTROLLERS}.store_controller:StoreListener": ("on_l1_keys_write_finished",),
    _PREFETCH: ("MapState", "_gather_keys", "_scatter_bitmaps_full_global"),
    f"{_PREFETCH}:PrefetchController": (
        *("_adapter_descriptors", "_in_flight_requests", "_l1_manager_descriptors"),
        *("_l1_managers", "_lock_l1_keys", "_policy"),
    ),
    f"{_PREFETCH}:InFlightPrefetchRequest": (
        *("fetching_policy", "inflight_load_tasks", "inflight_lookup_tasks"),
        *("key_groups", "key_states", "num_kv_readers"),
    ),
    f"{_PREFETCH}:PrefetchKeyState": ("l1_locked_keys", "l2_locked_keys"),
}

CONNECTOR_MEMBERS: Members = {
    f"{_VLLM}.lmcache_mp_connector:LMCacheMPConnector": (
        *("_get_or_create_request_tracker", "lazy_offload", "request_trackers"),
        *("scheduler_adapter", "worker_adapter"),
    ),
    f"{_VLLM}.lmcache_mp_metadata:LMCacheMPRequestTracker": (
        *("cache_salt", "num_lmcache_hit_tokens", "num_stored_tokens"),
        *("request_id", "state"),
    ),
    f"{_VLLM}.lmcache_mp_metadata:LMCacheMPRequestMetadata": ("cache_salt", "direction", "request_id"),
    f"{_VLLM}.lmcache_mp_metadata:LMCacheMPConnectorMetadata": ("requests",),
    f"{_VLLM}.vllm_multi_process_adapter:LMCacheMPSchedulerAdapter": (
        *("lmcache_tokens_per_chunk", "model_name"),
        *("parallel_strategy", "req_clients"),
    ),
    f"{_VLLM}.vllm_multi_process_adapter:LMCacheMPWorkerAdapter": ("model_name", "parallel_strategy"),
    f"{_VLLM}.vllm_multi_process_adapter:ParallelStrategy": (
        *("mla_only", "n_servers"),
        *("vllm_worker_id", "vllm_world_size"),
    ),
    "lmcache.v1.multiprocess.transport.base:RequestClient": ("free_lookup_locks", "lookup"),
}


def check_members(members: Members) -> None:
    """Raises an `AttributeError` that names all missing members."""
    missing = []
    for path, names in members.items():
        owner = pkgutil.resolve_name(path)
        absent = {name for name in names if not hasattr(owner, name)}
        if absent:
            missing += [f"{owner.__name__}.{name}" for name in sorted(absent - _set_by_constructor(owner))]
    if missing:
        raise AttributeError(f"it lacks {', '.join(missing)}")


def _set_by_constructor(owner: object) -> set[str]:
    """The attributes of a class's instances. None exists yet: LMCache creates its controllers after its adapters."""
    constructors = (inspect.unwrap(vars(it).get("__init__", object)) for it in getattr(owner, "__mro__", ()))
    instructions = (it for code in filter(inspect.isfunction, constructors) for it in dis.get_instructions(code))
    return {it.argval for it in instructions if it.opname == "STORE_ATTR"}
