"""A queue of requests in front of an `Engine`. It calls the radix cache in the order of SGLang's scheduler.

The "KV" of a token is its ID, so every cached token can be checked. Hybrid models stop at the host pool.
"""

import itertools
import random
import time
from array import array
from collections.abc import Callable, Iterable
from typing import Any

import pytest
import torch
from sglang.srt.mem_cache.base_prefix_cache import (
    CacheRequestHandle,
    CacheRequestOutcome,
    EvictParams,
    InsertParams,
    MatchPrefixParams,
)
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.runtime_context import get_memory

from sglang_engine import Engine
from sglang_models import PAGE

_IDS = itertools.count()


def prompt(seed: object, pages: int) -> array:
    """bfloat16 holds these token IDs exactly."""
    return array("q", list(random.Random(str(seed)).randbytes(pages * PAGE)))


def copy_with_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces the CUDA kernels that copy pages. Only K of the first layer has content."""

    def load(pool: Any, _device_pool: object, host: Any, device: Any, *_: object, **__: object) -> None:
        pool.device_k_buffers[0][device] = pool.k_buffer[host, 0]

    def back_up(pool: Any, _device_pool: object, host: Any, device: Any, *_: object, **__: object) -> None:
        pool.k_buffer[host, 0] = pool.device_k_buffers[0][device]

    monkeypatch.setattr(MHATokenToKVPoolHost, "load_to_device_per_layer", load)
    monkeypatch.setattr(MHATokenToKVPoolHost, "backup_from_device_all_layer", back_up)


class Request:
    """The parts of SGLang's `Req` that HiCache uses."""

    def __init__(self, tokens: array) -> None:
        self.tokens = tokens
        self.rid = str(next(_IDS))
        self.cache_request_handle = CacheRequestHandle(self.rid, 0)
        self.storage_prefetch_retry_attempts = 0
        self.matched_at_prefetch = 0
        self.cached_pages: int | None = None
        """None until the request is scheduled."""

    def init_next_round_input(self, cache: Any, cow_mamba: bool = False) -> None:
        self.match = cache.match_prefix(MatchPrefixParams(key=RadixKey(self.tokens)))
        self.last_host_node = self.match.last_host_node
        self.matched = self.match.device_prefix_len + self.match.host_hit_length


class Scheduler:
    """Runs at most one request per step."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.cache = engine.cache
        self.client = engine.storage.client
        self.waiting: list[Request] = []
        self.is_full = False
        """While it is set, no request is scheduled."""
        self._poll_interval = get_memory().hicache_storage_prefetch_retry_poll_interval
        self._attempts_max = get_memory().hicache_storage_prefetch_retry_max_attempts

    def add(self, tokens: array) -> Request:
        request = Request(tokens)
        self._prefetch(request)
        self.waiting.append(request)
        return request

    def abort(self, request: Request) -> None:
        self.waiting.remove(request)
        self.cache.finish(request.cache_request_handle, CacheRequestOutcome.ABORT)

    def serve(self, prompts: Iterable[array]) -> list[int | None]:
        """Queues all prompts at once, and returns their cached pages when all stores have ended."""
        requests = [self.add(tokens) for tokens in prompts]
        self.run_until(lambda: not self.waiting)
        self.run_until(lambda: not (self.cache.ongoing_write_through or self.cache.ongoing_backup))
        return [request.cached_pages for request in requests]

    def run_until(self, is_done: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        self.step()
        while not is_done():
            assert time.monotonic() < deadline
            time.sleep(0.002)
            self.step()

    def step(self) -> None:
        self.cache.check_hicache_events()
        retries = self.cache.storage_prefetch_retries
        for request, hit_end in retries.pop_ready(self.waiting, self._poll_interval, self._attempts_max):
            request.storage_prefetch_retry_attempts += 1
            self._prefetch(request, hit_end)

        if not self.is_full and (request := next(filter(self._is_ready, self.waiting), None)):
            self.waiting.remove(request)
            retries.cancel(request.rid)
            loaded, _ = self.cache.pop_prefetch_loaded_span(request.cache_request_handle)
            self.cache.finish_storage_prefetch_admission(request.cache_request_handle, loaded, None)
            request.cached_pages = request.matched // PAGE
            if len(self.engine.pools) == 1:
                self._compute(request)

    def _prefetch(self, request: Request, hit_end: int | None = None) -> None:
        request.init_next_round_input(self.cache)
        request.matched_at_prefetch = request.matched
        node = request.last_host_node
        if self.cache.is_root(node) or self.cache.is_backuped(node):
            self.cache.prefetch_from_storage(
                request.cache_request_handle,
                node,
                request.tokens[request.matched :],
                self.cache.get_last_hash_value(node),
                matched_prefix_tokens=request.tokens[: request.matched],
                storage_hit_end=hit_end,
            )

    def _is_ready(self, request: Request) -> bool:
        if not self.cache.check_prefetch_progress(request.cache_request_handle):
            return False
        request.init_next_round_input(self.cache)
        may_repeat = request.storage_prefetch_retry_attempts < self._attempts_max
        if request.matched < request.matched_at_prefetch and may_repeat:
            request.storage_prefetch_retry_attempts += 1
            self._prefetch(request)
            return False
        return True

    def _compute(self, request: Request) -> None:
        cache = self.cache
        node = request.last_host_node
        if request.match.host_hit_length:
            assert cache.load_back(node)
            cache.ready_to_load_host_cache()
        lock = cache.inc_lock_ref(node).to_dec_params()

        kv = self.engine.pool.device_k_buffers[0][:, 0, 0]
        expected = torch.frombuffer(request.tokens, dtype=torch.int64).to(kv.dtype)
        slots = cache.tree_core.collect_full_device_indices(node, cache.root_node_handle())
        assert torch.equal(kv[slots], expected[: request.matched])

        allocator = cache.token_to_kv_pool_allocator
        if missing := len(request.tokens) - request.matched:
            cache.evict(EvictParams(num_tokens=max(0, missing - allocator.available_size())))
            slots = torch.cat([slots, allocator.alloc(missing)])
            kv[slots] = expected
        cache.insert(InsertParams(key=RadixKey(request.tokens), value=slots, prev_prefix_len=request.matched))
        cache.dec_lock_ref(node, lock)
