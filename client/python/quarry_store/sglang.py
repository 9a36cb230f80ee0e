"""A storage backend for SGLang's HiCache. Each page of each host pool is one block. See docs/use/engines/sglang.md.

SGLang looks up, loads and stores on three worker threads, so each call waits for its job. `_kv/sglang` adds the
work on the scheduler's thread: it admits hits as the host pool has room, and stores the prefixes in use again.

A page here is SGLang's state for a fixed number of tokens, and is named by a hash. Every model has the KV pool, and
some have further pools. A `PoolTransfer` lists the pages of one pool. `contained` turns an exception into a miss.
`HOOKS.failure` is set if the adapter cannot follow the weight updates, and then every call misses.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress, islice
from typing import Any, NoReturn

from ._core.unused import UnusedCause
from ._kv.faults import contained
from ._kv.identity.digest import log_settings
from ._kv.identity.sharing import name_setting
from ._kv.sglang.compat import HYBRID_CONTROLLER, SGLANG
from .blocks import SETTINGS, BlockClient, BlockKey
from .errors import ConfigurationError
from .prometheus import export

with SGLANG.importing(f"{HYBRID_CONTROLLER}.should_backup"):
    from sglang.srt.mem_cache.hicache_storage import (
        HiCacheStorage,
        HiCacheStorageConfig,
        PoolName,
        PoolTransfer,
        PoolTransferResult,
    )
    from sglang.srt.mem_cache.pool_host import HostKVCache
    from torch import Tensor

    from ._kv.sglang.hits import candidate_pages, leading, needed_pages, restorable_lengths
    from ._kv.sglang.keys import Keys, Scope
    from ._kv.sglang.locks import Locks, Page
    from ._kv.sglang.pace import Pace
    from ._kv.sglang.pools import Pool, open_pool
    from ._kv.sglang.scheduling import BACKENDS
    from ._kv.sglang.weights import HOOKS

__all__ = ["QuarryStorage"]

_KV = str(PoolName.KV)
_LOCK_TTL = 60.0


def _no_pages(_storage: object, keys: Sequence[str], *_: object, **__: object) -> list[bool]:
    return [False] * len(keys)


def _no_transfers(
    _storage: object, transfers: Sequence[PoolTransfer], *_: object, **__: object
) -> dict[str, list[bool]]:
    return _by_pool(transfers, [[False] * len(transfer.keys or ()) for transfer in transfers])


class QuarryStorage(HiCacheStorage):
    """The zero-copy interface of a `dynamic` backend: the `v1` calls for the KV pool, and `v2` for further pools."""

    # Makes every rank store the attention heads of its draft model, even beside a replicated KV pool.
    rank_keyed_mha_drafts = True

    def __init__(self, config: HiCacheStorageConfig, _factory_arguments: object = None) -> None:
        with SGLANG.starting():
            settings = _settings(config.extra_config)
        self._config = config
        self._run = name_setting("training_run", settings.get("training_run"))
        self._pools: dict[str, Pool] = {}
        self.client = BlockClient.from_config(settings, others=["training_run"], lease_hits=True)
        self._locks = Locks(self.client, float(settings["lock_ttl"]))
        export(self.client)
        BACKENDS.add(self)

    def register_mem_pool_host(self, mem_pool_host: HostKVCache) -> None:
        with self._starting():
            super().register_mem_pool_host(mem_pool_host)
            self._register(_KV, mem_pool_host)
            self.pace = Pace(self.client, self._pools[_KV].page_bytes)
            self._keys = Keys(self._config, mem_pool_host, self._pools[_KV].summary, self.client.namespace, self._run)
            # A changed interface should fail now, and not with every request.
            self._keys.scope()

    def register_mem_host_pool_v2(self, host_pool: HostKVCache, host_pool_name: str) -> None:
        """SGLang announces every pool here, including the KV pool that it has already registered."""
        with self._starting():
            super().register_mem_host_pool_v2(host_pool, host_pool_name)
            if host_pool_name != _KV:
                self._register(str(host_pool_name), host_pool)

    @contained(lambda *_, **__: 0)
    def batch_exists(self, keys: Sequence[str], extra_info: object = None) -> int:
        """Locks the pages before the first miss and returns their number."""
        return int(self._lookup(keys, []).kv_hit_pages)

    @contained(lambda *_, **__: PoolTransferResult(0, {}, []))
    def batch_exists_v2(
        self, keys: Sequence[str], pool_transfers: Sequence[PoolTransfer] | None = None, extra_info: object = None
    ) -> PoolTransferResult:
        """Returns the prefixes that all pools can restore, and locks the pages that the longest one needs."""
        return self._lookup(keys, pool_transfers or [])

    @contained(_no_pages)
    def batch_get_v1(self, keys: Sequence[str], host_indices: Tensor, extra_info: object = None) -> list[bool]:
        """Loads and unlocks pages. SGLang recomputes from the first page that fails."""
        return self._load([PoolTransfer(PoolName.KV, host_indices, keys=keys)])[0]

    @contained(_no_transfers)
    def batch_get_v2(self, transfers: Sequence[PoolTransfer], extra_info: object = None) -> dict[str, list[bool]]:
        return _by_pool(transfers, self._load(transfers))

    @contained(_no_pages)
    def batch_set_v1(self, keys: Sequence[str], host_indices: Tensor, extra_info: object = None) -> list[bool]:
        return self._store([PoolTransfer(PoolName.KV, host_indices, keys=keys)])[0]

    @contained(_no_transfers)
    def batch_set_v2(self, transfers: Sequence[PoolTransfer], extra_info: object = None) -> dict[str, list[bool]]:
        return _by_pool(transfers, self._store(transfers))

    @contained(lambda *_, **__: False)
    def exists(self, key: str) -> bool:
        """Leaves no lock, because no load follows."""
        if not self._lookup([key], []).kv_hit_pages:
            return False
        self._locks.release([(_KV, key)], [], [])
        return True

    def clear(self) -> None:
        """Deletes the pages of this model and its present weights, for all servers."""
        self._keys.clear(self.client.clear)

    @contained()
    def close(self) -> None:
        self.client.close()

    @contained()
    def unlock_hit(self, hashes: object, transfers: object) -> None:
        """For the admission: ends the locks of the lookup that had these arguments."""
        self._locks.abandon(hashes, transfers)

    @contained()
    def count_unused(self, cause: UnusedCause, pages: int) -> None:
        """For the admission: counts pages that were found in vain, as blocks of the KV pool."""
        if pages:
            self.client.count_unused(cause, pages * max(1, self._pools[_KV].blocks_per_page))

    def _copying_call(self, *arguments: object, **options: object) -> NoReturn:
        raise NotImplementedError("Quarry implements only the zero-copy interface")

    # The base class requires these, but SGLang does not call them with `interface_v1`.
    get = set = batch_get = batch_set = _copying_call

    @contextmanager
    def _starting(self) -> Iterator[None]:
        try:
            with SGLANG.starting():
                yield
        except Exception:
            # SGLang does not close a backend after every failed registration.
            self.close()
            raise

    def _register(self, name: str, host: HostKVCache) -> None:
        pool = open_pool(name, host, self._config)
        # SGLang may announce one pool under several names.
        if all(known.host is not host for known in self._pools.values()):
            for buffer in pool.buffers():
                self.client.register(buffer)
        self._pools[name] = pool
        log_settings(f"namespace {self.client.namespace!r}", {f"{name}_pool": pool.settings})

    def _lookup(self, hashes: Sequence[str], transfers: Sequence[PoolTransfer]) -> PoolTransferResult:
        """Finds the prefixes that every pool can restore, and keeps the pages of the longest one locked."""
        # A KV pool without bytes proves nothing on its own.
        if HOOKS.failure or not (transfers or self._pools[_KV].blocks_per_page):
            return PoolTransferResult(0, {}, [])
        self._locks.expire()
        scope = self._keys.scope()
        if transfers or self._pools[_KV].blocks_per_page > 1:
            return self._lookup_pools(scope, hashes, transfers)
        return self._lookup_blocks(scope, hashes)

    def _lookup_blocks(self, scope: Scope, hashes: Sequence[str]) -> PoolTransferResult:
        """The lookup for most models, in which a page is one block of the KV pool."""
        keys = self._pools[_KV].keys(self.client, scope, hashes)
        found = self.client.lookup(keys).wait().ok if keys else []
        length = leading(found)
        self._locks.hold(hashes, {(_KV, hashes[page]): [keys[page]] for page in range(length)}, [], [])

        if behind_gap := list(compress(keys[length:], found[length:])):
            self.client.unlock(behind_gap)
            self.count_unused("gap", len(behind_gap))
        return PoolTransferResult(length, {PoolName.KV: length} if length else {}, list(range(1, length + 1)))

    def _lookup_pools(
        self, scope: Scope, hashes: Sequence[str], transfers: Sequence[PoolTransfer]
    ) -> PoolTransferResult:
        """The lookup for models with further pools, or with several blocks in a page.

        Every block that it finds is locked. It keeps the locks that the longest prefix needs, and ends the others.
        """
        locked: dict[Page, list[BlockKey]] = {}
        try:
            lengths, longest_by_pool = self._find_prefixes(scope, hashes, transfers, locked)
            length = max(lengths, default=0)
            kept = {page: locked.pop(page) for page in _pages_of_prefix(hashes, transfers, length)}
            # SGLang loads these transfers after all other pages, so their load completes the hit.
            last_transfers = [it for it in transfers if it.indices_from_pool != PoolName.KV]
            self._locks.hold(hashes, kept, transfers, last_transfers)
            return PoolTransferResult(length, longest_by_pool, lengths)
        finally:
            self.client.unlock([key for keys in locked.values() for key in keys])

    def _find_prefixes(
        self, scope: Scope, hashes: Sequence[str], transfers: Sequence[PoolTransfer], locked: dict[Page, list[BlockKey]]
    ) -> tuple[list[int], dict[str, int]]:
        """Asks the KV pool first, because the further pools can only shorten its prefix. Fills `locked`."""
        [kv_found] = self._find(scope, [(_KV, hashes)], locked)
        kv_length = leading(kv_found)
        self.count_unused("gap", sum(kv_found[kv_length:]))
        candidates = [(str(it.name), [hashes[page] for page in candidate_pages(it, kv_length)]) for it in transfers]
        return _common_prefixes(kv_length, transfers, self._find(scope, candidates, locked))

    def _find(
        self, scope: Scope, pages: Sequence[tuple[str, Sequence[str]]], locked: dict[Page, list[BlockKey]]
    ) -> list[list[bool]]:
        """Looks up the pages of several pools in one job, and adds the blocks that it has locked to `locked`."""
        keys = [key for name, hashes in pages for key in self._pools[name].keys(self.client, scope, hashes)]
        answers = zip(keys, self.client.lookup(keys).wait().ok if keys else [], strict=True)
        results = []
        for name, hashes in pages:
            blocks_per_page = self._pools[name].blocks_per_page
            found = []
            for page in hashes:
                hits = [key for key, is_hit in islice(answers, blocks_per_page) if is_hit]
                locked.setdefault((name, page), []).extend(hits)
                found.append(len(hits) == blocks_per_page)
            results.append(found)
        return results

    def _load(self, transfers: Sequence[PoolTransfer]) -> list[list[bool]]:
        pages = [(str(transfer.name), page) for transfer in transfers for page in transfer.keys or ()]
        failed = pages
        try:
            with self.pace.loading():
                results = self._transfer(transfers, is_load=True)
            loaded = [ok for result in results for ok in result]
            failed = [page for page, ok in zip(pages, loaded, strict=True) if not ok]
            return results
        finally:
            self._locks.release(pages, failed, transfers)

    def _store(self, transfers: Sequence[PoolTransfer]) -> list[list[bool]]:
        return self._transfer(transfers, is_load=False)

    def _transfer(self, transfers: Sequence[PoolTransfer], *, is_load: bool) -> list[list[bool]]:
        """Moves the pages of all transfers in one job. Returns whether each page of each transfer succeeded."""
        if HOOKS.failure:
            return [[False] * len(transfer.keys or ()) for transfer in transfers]
        batches = [_Batch(self._pools[str(transfer.name)], transfer) for transfer in transfers]
        if is_load:
            scope = self._keys.scope()
            job = self.client.load
        else:
            hashes = next((batch.hashes for batch in batches if batch.hashes), [])
            scope = self._keys.scope_of_store(hashes)
            job = self.client.store
        keys = [key for batch in batches for key in batch.pool.keys(self.client, scope, batch.hashes)]
        blocks = [block for batch in batches for block in batch.blocks]
        ok = iter(job(keys, blocks).wait().ok if keys else ())
        results = []
        for batch in batches:
            results.append([all(list(islice(ok, batch.pool.blocks_per_page))) for _ in batch.hashes])
            if is_load and batch.hashes:
                batch.pool.accept(batch.slots, batch.blocks, results[-1])
        return results


class _Batch:
    """The pages of one transfer."""

    def __init__(self, pool: Pool, transfer: PoolTransfer) -> None:
        self.pool = pool
        self.slots = transfer.host_indices
        self.hashes: Sequence[str] = transfer.keys or []
        self.blocks = pool.blocks(len(self.hashes), self.slots) if self.hashes else []


def _common_prefixes(
    kv_length: int, transfers: Sequence[PoolTransfer], found: Sequence[Sequence[bool]]
) -> tuple[list[int], dict[str, int]]:
    """The prefix lengths that all pools can restore, in ascending order, and the longest of each pool that has one.

    `found` says for each transfer which of its candidate pages exist.
    """
    common = set(range(1, kv_length + 1))
    longest = {PoolName.KV: kv_length}
    for transfer, found_in_pool in zip(transfers, found, strict=True):
        lengths = restorable_lengths(transfer, found_in_pool)
        longest[transfer.name] = max(lengths, default=0)
        common &= set(lengths)
    return sorted(common), {name: length for name, length in longest.items() if length}


def _pages_of_prefix(hashes: Sequence[str], transfers: Sequence[PoolTransfer], length: int) -> set[Page]:
    """The pages of all pools that SGLang loads for a prefix of `length` pages."""
    pages = {(_KV, page) for page in hashes[:length]}
    pages |= {(str(it.name), hashes[page]) for it in transfers for page in needed_pages(it, length)}
    return pages


def _by_pool(transfers: Sequence[PoolTransfer], results: Sequence[list[bool]]) -> dict[str, list[bool]]:
    """A pool can have several transfers in one call."""
    by_pool: dict[str, list[bool]] = {}
    for transfer, result in zip(transfers, results, strict=True):
        by_pool.setdefault(transfer.name, []).extend(result)
    return by_pool


def _settings(extra_config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Quarry's settings have their own object, because SGLang adds keys to the outer one."""
    if not extra_config.get("interface_v1"):
        raise ConfigurationError('the Quarry backend needs "interface_v1": 1 in its extra config')
    settings = extra_config.get("quarry", {})
    # Other backends have a "host" at the top level, which a shared config may keep.
    own_keys = {*SETTINGS, "training_run"} - {"host", "zone", "placement"}
    if not isinstance(settings, Mapping) or own_keys & extra_config.keys():
        raise ConfigurationError('Quarry settings belong in an object under "quarry" in the extra config')
    if settings.get("lock_ttl") is None:
        return {**settings, "lock_ttl": _LOCK_TTL}
    return settings
