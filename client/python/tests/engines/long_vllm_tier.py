"""vLLM's tier in a server with a queue. `tools/test-engine` runs these tests."""

import logging
import time
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from vllm.config import KVEventsConfig
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import RequestStatus

from quarry_store import LocalCluster, Namespace
from quarry_store._kv.vllm.search import HEAD_CHUNKS
from quarry_store.errors import ConfigurationError
from support import ROOT, eventually, frozen, nodes
from vllm_rig import BLOCK_TOKENS, Engine, Start, attention, folder, prompt, serve, start, step_until_running

__all__ = ["folder", "start"]

SMALL = [attention(heads=1, head_size=64)]
SMALL_HYBRID = [*SMALL, attention(heads=1, head_size=64, sliding_window=2 * BLOCK_TOKENS)]


@pytest.fixture
def small(start: Start) -> Start:
    """Starts engines whose chunks are single blocks of 4 KiB."""

    def small(*cluster: LocalCluster, room: int = 256, **options: Any) -> Engine:
        connector = {"blocks_per_chunk": 1, "cpu_bytes_to_use": room * 4096}
        defaults = {"layers": SMALL, "connector": connector, "model": {"max_model_len": 4096}, "gpu_bytes": 16 << 20}
        return start(*cluster, **defaults | options)

    return small


@pytest.mark.parametrize("layers", [SMALL, SMALL_HYBRID, SMALL_HYBRID[1:]], ids=["full", "hybrid", "window"])
def test_hits_that_exceed_the_cpu_tier_together_wait_for_room(small: Start, layers: list) -> None:
    prompts = [prompt(n, 8) for n in range(12)]
    serve(small(layers=layers), prompts)
    engine = small(room=24, layers=layers)
    assert serve(engine, prompts) == [8] * 12
    assert engine.tier.client.stats().unused == {}


def test_a_loaded_hit_stays_while_it_waits_for_the_gpu(small: Start) -> None:
    prompts = [prompt(n, 8) for n in range(8)]
    serve(small(model={"max_model_len": 160}), prompts)
    engine = small(room=28, model={"max_model_len": 160}, gpu_bytes=12 * 4096)
    assert serve(engine, prompts) == [8] * 8
    assert engine.tier.client.stats().loads.blocks == 64


def test_a_store_does_not_evict_a_hit_that_has_just_arrived(small: Start) -> None:
    serve(small(), [prompt(0, 8)])
    engine = small(room=16)
    hit = engine.add(prompt(0, 8))
    engine.add(prompt(1, 16))
    engine.step_and_wait()
    tier, results, store = engine.tier, engine.tier.get_finished_jobs, engine.manager.prepare_store

    def store_as_the_load_ends(*arguments: Any, **options: Any) -> Any:
        eventually(lambda: tier._poll() or not tier._admission.loading)
        with patch.object(tier, "get_finished_jobs", results):
            return store(*arguments, **options)

    with (
        patch.object(tier, "get_finished_jobs", return_value=[]),
        patch.object(engine.manager, "prepare_store", side_effect=store_as_the_load_ends) as stored,
    ):
        eventually(lambda: engine.step() or stored.called)
    # vLLM 0.36 has pins of its own, which would hide the lack of ours.
    pinned = len(tier._room._pinned)

    assert (engine.finish(hit) // BLOCK_TOKENS, tier.client.stats().loads.blocks, pinned) == (8, 8, 8)


def test_a_hit_that_arrives_during_a_reset_leaves_no_pin(small: Start) -> None:
    serve(small(), [prompt(0, 8)])
    engine = small()
    hit = engine.add(prompt(0, 8))
    engine.step_and_wait()
    with patch.object(engine.tier, "get_finished_jobs", return_value=[]):
        engine.step()
    assert engine.tier._admission.loading

    assert engine.core.reset_prefix_cache(reset_connector=True)
    assert not engine.tier._room._pinned
    engine.finish(hit)


def test_a_miss_passes_waiting_hits_and_short_hits_overtake_a_long_one_by_its_size(small: Start) -> None:
    long, short = [prompt(n, 16) for n in range(2)], [prompt(n, 4) for n in range(2, 10)]
    serve(small(), long + short)
    engine = small(room=32)
    first, second, *others = [engine.add(it) for it in long + short]
    miss = engine.add(prompt(99, 1))

    # The first hit's load does not start, so the second has no room.
    submit, withheld = engine.tier._queue.submit, []
    engine.step_and_wait()
    with patch.object(engine.tier._queue, "submit", lambda *job: submit(*job) if withheld else withheld.append(job)):
        step_until_running(engine, others[3])
        eventually(lambda: not engine.step() and engine.tier._running == 1 and not engine.scheduler.running)
        started = set(engine.cached_tokens)
    submit(*withheld[0])

    assert started == {miss, *others[:4]}
    assert [engine.finish(it) // BLOCK_TOKENS for it in (first, second, *others)] == [16] * 2 + [4] * 8


@pytest.mark.parametrize(("is_reset", "chunks"), [(False, 8), (True, 0)])
def test_a_hit_that_the_scheduler_skips_is_loaded_except_after_a_reset(
    small: Start, is_reset: bool, chunks: int
) -> None:
    serve(small(), [prompt(0, 8)])
    engine = small()
    request = engine.add(prompt(0, 8))
    engine.step()
    engine.scheduler.set_pause_state(PauseState.PAUSED_ALL)
    if is_reset:
        assert engine.core.reset_prefix_cache(reset_connector=True)
    eventually(engine.step)
    assert engine.tier.client.stats().loads.blocks == chunks

    if is_reset:
        engine.update(1)
    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    assert engine.finish(request) == chunks * BLOCK_TOKENS


def test_many_requests_for_one_document_look_up_and_load_each_chunk_once(small: Start) -> None:
    serve(small(), [prompt(0, 200)])
    engine = small()
    with (
        patch("quarry_store.vllm.time", monotonic=Mock(return_value=time.monotonic() + 600)),
        patch.object(engine.tier, "submit_store", wraps=engine.tier.submit_store) as refresh,
    ):
        assert serve(engine, [prompt(0, 200)] * 32) == [200] * 32
    assert not refresh.called
    stats = engine.tier.client.stats()
    assert (stats.lookups.blocks, stats.loads.blocks) == (200, 200)


def test_an_unknown_prompt_costs_a_lookup_of_its_head_and_no_walk(small: Start) -> None:
    engine = small()
    with patch.object(engine.manager, "lookup", wraps=engine.manager.lookup) as walked:
        assert serve(engine, [prompt(0, 200)]) == [0]
    assert (engine.tier.client.stats().lookups.blocks, walked.call_count) == (HEAD_CHUNKS, 1)


@pytest.mark.parametrize("layers", [SMALL, SMALL_HYBRID], ids=["full", "hybrid"])
def test_a_conversation_in_use_gets_its_lost_beginning_back(small: Start, namespace: Namespace, layers: list) -> None:
    home, other = small(layers=layers), small(layers=layers)
    serve(home, [prompt(0, 8)])
    assert all(namespace.delete_many(list(namespace.list())))
    with patch("quarry_store.vllm.time", monotonic=lambda: time.monotonic() + 1):
        assert serve(home, [prompt(0, 10)]) == [8]
    assert serve(other, [prompt(0, 10)]) == [10]


def test_a_store_that_failed_in_an_outage_is_repeated_by_the_next_turn(own_cluster: LocalCluster, small: Start) -> None:
    home = small(own_cluster, budget=3)
    with frozen(nodes(own_cluster)):
        serve(home, [prompt(0, 8)])
    assert home.tier.client.stats().stores.succeeded == 0
    eventually(lambda: home.tier.client.outage is None)
    serve(home, [prompt(0, 10)])
    assert serve(small(own_cluster), [prompt(0, 10)]) == [10]


def test_a_request_is_computed_rather_than_wait_for_a_slow_cluster(own_cluster: LocalCluster, small: Start) -> None:
    serve(small(own_cluster), [prompt(0, 32), prompt(1, 32)])
    engine = small(own_cluster, extra_wait=0)
    serve(engine, [prompt(2, 32)])
    loading = engine.add(prompt(0, 32))
    engine.step_and_wait()

    with frozen(nodes(own_cluster)):
        assert step_until_running(engine, loading) == 0
        looking_up = engine.add(prompt(1, 32))
        assert step_until_running(engine, looking_up) == 0
        stats = engine.tier.client.stats()
    # Neither has waited for its job's budget.
    assert (stats.lookups.jobs, stats.unused) == (2, {"late": 32})
    engine.finish(looking_up)


def test_a_hit_takes_the_room_that_there_is_if_stores_keep_the_rest(small: Start) -> None:
    serve(small(), [prompt(0, 16)])
    engine = small(room=20, extra_wait=0)
    with patch.object(engine.tier, "submit_store") as withheld:
        step_until_running(engine, engine.add(prompt(1, 12)))
        eventually(lambda: engine.step() or withheld.called)
    request = engine.add(prompt(0, 16))
    cached = step_until_running(engine, request)
    engine.tier.submit_store(*withheld.call_args.args)

    engine.finish(request)
    assert (cached, engine.tier.client.stats().unused) == (8, {"no_room": 8})


def test_unused_hits_are_counted_by_cause_and_many_cause_a_warning(
    small: Start, caplog: pytest.LogCaptureFixture
) -> None:
    serve(small(), [prompt(0, 100), prompt(1, 4)])
    engine = small(room=16)
    with caplog.at_level(logging.WARNING, "quarry_store"):
        assert serve(engine, [prompt(0, 100)]) == [16]
        eventually(lambda: "did not use 84 blocks that Quarry had, and loaded 16" in caplog.text)

    request = engine.add(prompt(1, 4))
    engine.step_and_wait()
    engine.scheduler.finish_requests(request, RequestStatus.FINISHED_ABORTED)
    engine.finish(request)
    assert engine.tier.client.stats().unused == {"no_room": 84, "aborted": 4}


@pytest.mark.parametrize(("setting", "blocks"), [(True, 4), ("false", 0)])
def test_stores_are_published_as_kv_events(small: Start, setting: object, blocks: int) -> None:
    events = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
    engine = small(enable_kv_events=setting, adjust=lambda config: setattr(config, "kv_events_config", events))
    with patch.object(engine.scheduler.kv_event_publisher, "publish") as publish:
        serve(engine, [prompt(0, 4)])
    stored = [it for call in publish.call_args_list for it in call.args[0].events if it.medium == "STORAGE"]
    assert sum(len(it.block_hashes) for it in stored) == blocks


@pytest.mark.parametrize("value", [-1, "nan", "50ms"])
def test_a_wrong_extra_wait_is_refused(small: Start, value: object) -> None:
    with pytest.raises(ConfigurationError, match="extra_wait"):
        small(extra_wait=value)


@pytest.mark.parametrize("workload", ["conversations", "document"])
def test_the_serving_benchmark_gets_its_hits_with_32_users(
    folder: Path, cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, workload: str
) -> None:
    monkeypatch.syspath_prepend(ROOT / "tools/bench")
    monkeypatch.setattr("servers.vllm_model.CPU_BLOCKS", 1024)
    from serving import RECIPE, Server, measure

    patient = {"cluster": str(cluster.file), "namespace": namespace.name, "budget": 30, "extra_wait": 60}
    settings = folder, RECIPE["secondary_tiers"][0] | patient, RECIPE["blocks_per_chunk"]
    with closing(Server(*settings)) as first, closing(Server(*settings)) as second:
        assert measure([first, second], workload, users=32, tokens=1050).cached >= 0.95
