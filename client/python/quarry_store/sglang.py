"""A storage backend for SGLang's HiCache. Each page of the host pool is one block.

SGLang looks up, loads and stores on three worker threads, so each call waits for its job. It does not tell a backend
when it abandons a hit, so the lock of a page that is never loaded ends after `lock_ttl`.
"""

from collections.abc import Mapping, Sequence
from itertools import compress
from typing import Any, NoReturn

from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, HiCacheStorageConfig, PoolName
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.mem_cache.pool_host.mha import AsymmetricMHATokenToKVPoolHost, MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost
from torch import Tensor

from ._engines.intercept import Method, intercept
from ._engines.sglang_keys import Keys, Scope
from .blocks import SETTINGS, BlockClient, memory_at
from .errors import ConfigurationError
from .prometheus import export

__all__ = ["QuarryStorage"]

# Other subclasses are refused, because some keep a part of each page, such as its scales, in further buffers.
_POOL_TYPES = (MHATokenToKVPoolHost, AsymmetricMHATokenToKVPoolHost, MLATokenToKVPoolHost)


class QuarryStorage(HiCacheStorage):
    """The zero-copy interface of a `dynamic` backend, for models with one host pool."""

    def __init__(self, config: HiCacheStorageConfig, _factory_arguments: object = None) -> None:
        self._config = config
        self.client = BlockClient.from_config(_settings(config.extra_config))
        export(self.client)

    def register_mem_pool_host(self, mem_pool_host: HostKVCache) -> None:
        if type(mem_pool_host) not in _POOL_TYPES:
            self._refuse(f"the host pool type {type(mem_pool_host).__name__}")
        if mem_pool_host.kv_buffer is None:
            self._refuse("ranks without their own host memory (MLA host deduplication)")
        if self._config.should_split_heads:
            self._refuse("tp_lcm_size")
        if self._config.dcp_size > 1:
            # Each rank holds other tokens of a page, although SGLang reports the pages as replicated.
            self._refuse("--dcp-size above 1")
        super().register_mem_pool_host(mem_pool_host)
        self._keys = Keys(self._config, mem_pool_host)
        for buffer in mem_pool_host.get_hybrid_pool_buffer():
            self.client.register(buffer)

    def register_mem_host_pool_v2(self, host_pool: HostKVCache, host_pool_name: str) -> None:
        """SGLang announces every pool here, including the one that it has already registered."""
        if host_pool_name != PoolName.KV:
            self._refuse(f"models with a second host pool ({host_pool_name})")

    def batch_exists(self, keys: Sequence[str], extra_info: object = None) -> int:
        """Locks the pages before the first miss and returns their number."""
        names, group = self._names(keys)
        found = self.client.lookup(names, group=group).wait().ok
        hits = [*found, False].index(False)
        self.client.unlock(compress(names[hits:], found[hits:]))
        return hits

    def batch_get_v1(self, keys: Sequence[str], host_indices: Tensor, extra_info: object = None) -> list[bool]:
        """Loads and unlocks pages. SGLang recomputes from the first page that fails."""
        names, group = self._names(keys)
        try:
            return self.client.load(names, self._pages(host_indices), group=group).wait().ok
        finally:
            self.client.unlock(names)

    def batch_set_v1(self, keys: Sequence[str], host_indices: Tensor, extra_info: object = None) -> list[bool]:
        names, group = self._names(keys)
        return self.client.store(names, self._pages(host_indices), group=group).wait().ok

    def exists(self, key: str) -> bool:
        """Leaves no lock, because no load follows."""
        names, group = self._names([key])
        [found] = self.client.lookup(names, group=group).wait().ok
        if found:
            self.client.unlock(names)
        return found

    def clear(self) -> None:
        """Deletes the pages of this model and weight version, for all servers. SGLang only logs an error."""
        self.client.clear(self._keys.scope().group)

    def close(self) -> None:
        self.client.close()

    def _copying_call(self, *arguments: object, **options: object) -> NoReturn:
        raise NotImplementedError("Quarry implements only the zero-copy interface")

    # The base class requires these, but SGLang does not call them with `interface_v1`.
    get = set = batch_get = batch_set = _copying_call

    def _names(self, keys: Sequence[str]) -> tuple[list[str], str]:
        """Returns the names of one operation's pages, and their group."""
        scope = keys[0].scope if keys and isinstance(keys[0], _QueuedKey) else self._keys.scope()
        return [scope.prefix + key for key in keys], scope.group

    def _pages(self, host_indices: Tensor) -> list[list[memoryview]]:
        """Returns the buffers of each page. `host_indices` has one entry per token."""
        pool = self.mem_pool_host
        addresses, sizes = pool.get_page_buffer_meta(host_indices)
        views = [memory_at(address, size, pool) for address, size in zip(addresses, sizes, strict=True)]
        if not views:
            return []
        per_page = len(views) * pool.page_size // len(host_indices)
        return [views[start : start + per_page] for start in range(0, len(views), per_page)]

    def _refuse(self, feature: str) -> NoReturn:
        # SGLang does not close a backend after every failed registration.
        self.close()
        raise ConfigurationError(f"the Quarry backend does not support {feature}")


class _QueuedKey(str):
    """A page's hash, with the scope at the time when its store was queued."""

    scope: Scope


@intercept("sglang.srt.managers.cache_controller:HiCacheController", "write_storage")
@intercept("sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller:HybridCacheController", "write_storage")
def _queue_store(
    original: Method,
    controller: Any,
    host_indices: Tensor,
    token_ids: Any,
    hash_value: Any = None,
    *rest: Any,
    **options: Any,
) -> Any:
    """The weights may change before SGLang's thread passes these keys to the backend."""
    if hash_value and isinstance(backend := controller.storage_backend, QuarryStorage):
        scope, hash_value = backend._keys.scope(), list(map(_QueuedKey, hash_value))
        for key in hash_value:
            key.scope = scope
    return original(controller, host_indices, token_ids, hash_value, *rest, **options)


def _settings(extra_config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Quarry's settings have their own object, because SGLang adds keys to the outer one."""
    if not extra_config.get("interface_v1"):
        raise ConfigurationError('the Quarry backend needs "interface_v1": 1 in its extra config')
    settings = extra_config.get("quarry", {})
    # Other backends have a "host" at the top level, which a shared config may keep.
    if not isinstance(settings, Mapping) or (SETTINGS.keys() - {"host", "zone"}) & extra_config.keys():
        raise ConfigurationError('Quarry settings belong in an object under "quarry" in the extra config')
    return settings
