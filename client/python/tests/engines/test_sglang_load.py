"""The HiCache backend behind a queue of requests whose hits exceed the host pool."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import sglang_imports  # noqa: F401

# isort: split
import pytest
from sglang.srt.mem_cache.base_prefix_cache import EvictParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.utils import get_storage_hash_str
from sglang.srt.runtime_context import get_memory

from quarry_store import LocalCluster, Namespace
from quarry_store._kv.sglang.refresh import INTERVAL_STEPS
from quarry_store._kv.sglang.room import Room
from quarry_store._kv.sglang.scheduling import SCHEDULER_HOOKS
from sglang_engine import starter
from sglang_models import PAGE
from sglang_queue import Scheduler, copy_with_torch, prompt

Start = Callable[..., Scheduler]

# The device holds two of these, and the host pool four.
PROMPTS = [prompt(user, 8) for user in range(12)]
TIMEOUT = "--hicache-storage-prefetch-policy timeout"


@pytest.fixture
def start(
    cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Start]:
    def scheduler(flags: str = "", model: str = "narrow", **options: Any) -> Scheduler:
        return Scheduler(start_engine(f"--hicache-ratio 2 {flags}", model=model, pages=16, **options))

    copy_with_torch(monkeypatch)
    engines = starter(cluster, namespace, monkeypatch, tmp_path)
    start_engine = next(engines)
    yield scheduler
    next(engines, None)
    assert SCHEDULER_HOOKS.failure is None


def store(server: Scheduler, prompts: list[Any]) -> None:
    for tokens in prompts:
        server.serve([tokens])


def finish_lookups(server: Scheduler, loads: int = 0) -> None:
    """Schedules nothing until the server has looked up all requests, and has loaded some."""
    server.is_full = True
    miss = server.add(prompt("last", 4))
    server.run_until(lambda: not server.cache.has_ongoing_prefetch(miss.cache_request_handle))
    server.abort(miss)
    server.run_until(lambda: len(server.cache.prefetch_loaded_tokens_by_reqid) == loads)
    server.is_full = False


def stall_loads(server: Scheduler) -> threading.Event:
    may_load = threading.Event()
    load = server.client.load
    server.client.load = lambda *arguments, **options: may_load.wait(120) and load(*arguments, **options)
    return may_load


def unused(server: Scheduler) -> dict[str, int]:
    return {cause: blocks for cause, blocks in server.client.stats().unused.items() if blocks}


def assert_holds_nothing(server: Scheduler) -> None:
    def is_empty() -> bool:
        server.cache.evict(EvictParams(num_tokens=pool.size))
        server.cache.evict_host(pool.size)
        return pool.available_size() == pool.size and server.client.locked == 0

    pool = server.engine.pool
    server.run_until(is_empty)


@pytest.mark.parametrize("flags", ["", "--hicache-ratio 1.5 --hicache-storage-prefetch-retry-max-attempts 0"])
def test_hits_that_exceed_the_host_pool_are_all_used_and_loaded_once(start: Start, flags: str) -> None:
    store(start(), PROMPTS)
    server = start(flags)
    assert server.serve(PROMPTS) == [8] * 12
    assert server.client.stats().loads.succeeded == 8 * 12
    assert unused(server) == {}
    assert_holds_nothing(server)


@pytest.mark.parametrize("core", ["rust", "python"])
def test_a_backend_that_is_attached_again_keeps_all_hits_and_no_locks(
    start: Start, monkeypatch: pytest.MonkeyPatch, core: str
) -> None:
    monkeypatch.setenv("SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND", core)
    store(start(), PROMPTS)
    server = start()
    assert ("Rust" in type(server.cache.tree_core).__name__) == (core == "rust")
    assert server.serve(PROMPTS[:1]) == [8]
    extra_config = get_memory().hicache_storage_backend_extra_config
    server.engine.detach()
    assert server.serve([prompt("detached", 4)]) == [0]
    server.engine.attach(extra_config)

    server = Scheduler(server.engine)
    assert server.serve(PROMPTS[1:]) == [8] * 11
    assert_holds_nothing(server)


@pytest.mark.parametrize("model", ["window", "mamba"])
def test_hits_of_a_hybrid_model_wait_for_room_in_all_pools(start: Start, model: str) -> None:
    writer = start("--hicache-ratio 8", model).engine
    for tokens in PROMPTS:
        writer.keys = get_storage_hash_str(RadixKey(tokens), page_size=PAGE)
        writer.store_pools(slice(0, 4))
    server = start(model=model)
    assert server.serve(PROMPTS) == [4] * 12
    assert unused(server) == {}


def test_a_shared_document_is_loaded_once(start: Start) -> None:
    store(start(), PROMPTS[:1])
    server = start()
    assert server.serve(PROMPTS[0] + prompt(f"question {user}", 1) for user in range(32)) == [8] * 32
    assert server.client.stats().loads.succeeded == 8
    assert unused(server) == {}
    assert_holds_nothing(server)


def test_the_beginnings_that_waiting_conversations_have_here_do_not_block_the_pool(start: Start) -> None:
    store(start(), PROMPTS)
    server = start()
    store(server, [tokens[: 4 * PAGE] for tokens in PROMPTS])
    assert server.serve(PROMPTS) == [8] * 12


def test_a_miss_passes_the_hits_that_wait(start: Start) -> None:
    store(start(), PROMPTS)
    server = start()
    may_load = stall_loads(server)
    hits = [server.add(tokens) for tokens in PROMPTS]
    miss = server.add(prompt("unknown", 8))
    server.run_until(lambda: miss.cached_pages == 0)
    assert server.waiting == hits
    may_load.set()
    server.serve([])
    assert [hit.cached_pages for hit in hits] == [8] * 12


def test_a_hit_waits_for_the_stores_that_lock_its_memory(start: Start) -> None:
    store(start(), PROMPTS[:1])
    server = start()
    may_store = threading.Event()
    server.engine.controller.page_set_func = lambda *_: may_store.wait(120)
    for tokens in PROMPTS[1:5]:
        server.add(tokens)
    server.run_until(lambda: len(server.cache.ongoing_backup) == 4)

    hit = server.add(PROMPTS[0])
    finish_lookups(server)
    may_store.set()
    server.serve([])
    assert hit.cached_pages == 8


def test_a_hit_that_can_never_fit_is_shortened_and_counted(start: Start) -> None:
    store(start(), [prompt("long", 16)])
    server = start("--hicache-ratio 1.5")
    store(server, PROMPTS[:2])
    [cached] = server.serve([prompt("long", 16)])
    assert 8 <= cached < 16
    assert unused(server) == {"no_room": 16 - cached}


def test_short_hits_do_not_starve_a_long_one(start: Start) -> None:
    prompts = [tokens[: 4 * PAGE] for tokens in PROMPTS]
    prompts.insert(2, prompt("long", 16))
    store(start(), prompts)
    server = start()
    requests = [server.add(tokens) for tokens in prompts]
    server.run_until(lambda: requests[2].cached_pages == 16)
    assert server.waiting == requests[3:]
    server.serve([])


def test_aborted_requests_leave_neither_memory_nor_locks(start: Start) -> None:
    store(start(), PROMPTS[:4])
    server = start()
    requests = [server.add(tokens) for tokens in PROMPTS[:4]]
    finish_lookups(server, loads=2)
    for request in requests:
        server.abort(request)
    assert_holds_nothing(server)
    assert unused(server) == {"aborted": 16}


def test_the_wait_for_a_busy_scheduler_does_not_count_towards_the_timeout(start: Start) -> None:
    store(start(), PROMPTS[:4])
    server = start(TIMEOUT, extra={"prefetch_timeout_per_ki_token": 600})
    requests = [server.add(tokens) for tokens in PROMPTS[:4]]
    assert not any(server.cache.check_prefetch_progress(it.cache_request_handle) for it in requests)
    timers = list(server.cache._storage_prefetch_wait.values())
    finish_lookups(server, loads=2)
    for timer in timers:
        timer.timeout_s = 0
    server.serve([])
    assert [request.cached_pages for request in requests] == [8] * 4


def test_a_stall_costs_only_the_hits_that_had_their_turn(start: Start) -> None:
    store(start(), PROMPTS[:4])
    server = start(TIMEOUT, extra={"prefetch_timeout_per_ki_token": 600})
    may_load = stall_loads(server)
    requests = [server.add(tokens) for tokens in PROMPTS[:4]]
    assert not any(server.cache.check_prefetch_progress(it.cache_request_handle) for it in requests)
    finish_lookups(server)
    for timer in server.cache._storage_prefetch_wait.values():
        timer.timeout_s = 0
    server.run_until(lambda: len(server.waiting) <= 2)
    may_load.set()
    server.run_until(lambda: not server.waiting)
    assert unused(server)["late"] == 16


def test_requests_do_not_wait_for_loads_that_are_slower_than_computing(start: Start) -> None:
    store(start(), PROMPTS[:2])
    server = start(TIMEOUT, extra={"prefetch_timeout_base": 600})
    may_load = stall_loads(server)
    assert server.serve(PROMPTS[:2]) == [0, 0]
    assert unused(server) == {"late": 16}
    may_load.set()
    assert_holds_nothing(server)


@pytest.mark.parametrize("loss", ["deleted", "never stored"])
def test_a_conversation_in_use_gets_its_lost_beginning_back(
    start: Start, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, loss: str
) -> None:
    server = start()
    turns = [PROMPTS[0][: pages * PAGE] for pages in (2, 4, 6)]
    if loss == "deleted":
        store(server, turns)
        assert any(namespace.delete_many(namespace.list()))
    else:
        with monkeypatch.context() as outage:
            outage.setattr(server.engine.controller, "page_set_func", lambda *_: False)
            store(server, turns)

    for _ in range(INTERVAL_STEPS):
        server.step()
    assert server.serve(PROMPTS[:1]) == [6]
    assert start().serve(PROMPTS[:1]) == [8]
    assert_holds_nothing(server)


def test_pages_are_not_stored_before_their_copy_to_the_host_has_ended(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = start()
    with monkeypatch.context() as slow_copy:
        slow_copy.setattr(server.engine.controller, "start_writing", lambda: None)
        for _ in range(2):
            server.add(PROMPTS[0])
            server.run_until(lambda: not server.waiting)
            assert not server.cache.ongoing_backup
            for _ in range(INTERVAL_STEPS):
                server.step()
    server.serve([])
    assert start().serve(PROMPTS[:1]) == [8]


def test_a_fault_of_the_admission_leaves_no_request_waiting(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store(start(), PROMPTS[:4])
    server = start()
    for tokens in PROMPTS[:4]:
        server.add(tokens)
    finish_lookups(server, loads=2)
    with monkeypatch.context() as fault:
        fault.setattr(SCHEDULER_HOOKS, "failure", None)
        fault.delattr(Room, "fits")
        server.serve([])
        assert_holds_nothing(server)
        assert server.serve(PROMPTS[:1]) == [8]
    assert "cannot follow SGLang's scheduler" in caplog.text
