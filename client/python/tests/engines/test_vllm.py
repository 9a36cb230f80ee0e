"""Lookups, loads and stores of vLLM's tier, also under faults."""

from pathlib import Path
from unittest.mock import patch

import pytest
from vllm.v1.request import RequestStatus

from limited import limited_writer
from quarry_store import LocalCluster, Namespace
from quarry_store._kv.vllm.compat import VLLM
from quarry_store.errors import ConfigurationError
from support import damage, eventually, frozen, nodes, payload
from vllm_rig import CHUNK_BYTES, CHUNK_TOKENS, FULL, HYBRID, LATENT, Layers, Start, folder, spy, start

__all__ = ["folder", "start"]


@pytest.mark.parametrize("layers", [FULL, HYBRID, LATENT], ids=["full", "hybrid", "latent"])
def test_a_second_engine_loads_the_whole_prefix(start: Start, layers: Layers) -> None:
    assert start(layers=layers).run() == 0
    assert start(layers=layers).run() == 4 * CHUNK_TOKENS


def test_limited_engines_share_a_prefix_and_one_that_may_only_read_stores_nothing(
    start: Start, cluster: LocalCluster, namespace: Namespace, tmp_path: Path
) -> None:
    writer = start(credentials=limited_writer(cluster, tmp_path / "writer.pem", namespace.name, "models:reader"))
    reader = start(credentials=limited_writer(cluster, tmp_path / "reader.pem", f"{namespace.name}:reader", "kv"))
    assert writer.run() == 0
    stored = sorted(namespace.list())
    assert reader.run(range(1, 200)) == 0
    assert reader.run() == 4 * CHUNK_TOKENS
    assert (writer.tier.client.errors, sorted(namespace.list())) == (0, stored)


def test_the_requests_of_a_step_share_one_lookup_and_load_a_common_prefix_once(start: Start) -> None:
    start().run()
    engine = start()
    with spy(engine, "lookup") as lookup, spy(engine, "load") as load:
        requests = [engine.add(), engine.add(range(6 * CHUNK_TOKENS)), engine.add(range(1, 200))]
        assert [engine.finish(it) for it in requests] == [4 * CHUNK_TOKENS, 4 * CHUNK_TOKENS, 0]
    assert (lookup.call_count, load.call_count) == (1, 1)


def test_a_hit_survives_a_delete_and_the_abort_of_another_request(start: Start, namespace: Namespace) -> None:
    start().run()
    # With a lease, the outcome would depend on the speed of this machine.
    engine = start(lease_hits=False)
    aborted, request = engine.add(), engine.add()
    engine.step_and_wait()
    assert engine.tier.client.locked == 4
    assert all(namespace.delete_many(list(namespace.list())))
    engine.scheduler.finish_requests(aborted, RequestStatus.FINISHED_ABORTED)
    assert engine.finish(request) == 4 * CHUNK_TOKENS


@pytest.mark.parametrize("steps", [1, 2], ids=["before the load", "after the load"])
def test_an_aborted_request_leaves_no_lock(start: Start, steps: int) -> None:
    start().run()
    engine = start()
    request = engine.add()
    for _ in range(steps):
        engine.step_and_wait()
    engine.scheduler.finish_requests(request, RequestStatus.FINISHED_ABORTED)
    assert engine.finish(request) is None


def test_steps_continue_during_a_lookup_and_its_abandoned_hits_are_unlocked(
    own_cluster: LocalCluster, start: Start
) -> None:
    start(own_cluster).run()
    engine = start(own_cluster)
    with frozen(nodes(own_cluster)):
        request = engine.add()
        engine.step()
        engine.scheduler.finish_requests(request, RequestStatus.FINISHED_ABORTED)
        assert not any(engine.step() for _ in range(10))
    assert engine.finish(request) is None
    assert engine.tier.client.errors == 0


def test_requests_are_computed_while_the_cluster_is_stalled(own_cluster: LocalCluster, start: Start) -> None:
    start(own_cluster).run()
    engine = start(own_cluster, budget=2)
    request = engine.add()
    engine.step_and_wait()
    with frozen(nodes(own_cluster)):
        assert engine.finish(request) == 0
        assert engine.run(range(1, 200)) == 0
        assert engine.tier.client.errors


def test_an_altered_chunk_ends_the_hit_and_is_not_loaded_again(own_cluster: LocalCluster, start: Start) -> None:
    writer, engine = start(own_cluster), start(own_cluster)
    writer.run()
    damage(nodes(own_cluster, "data"), payload(writer.stored[2], CHUNK_BYTES)[:32])
    with spy(engine, "load") as load:
        assert engine.run() == 2 * CHUNK_TOKENS
    assert load.call_count == 1


def test_a_prefix_larger_than_the_cpu_tier_does_not_evict_its_own_start(start: Start) -> None:
    start().run()
    assert start(cpu_chunks=3).run() == 3 * CHUNK_TOKENS


@pytest.mark.parametrize(("evictions", "chunks"), [(2, 4), (3, 0)])
def test_a_request_loads_an_evicted_chunk_at_most_three_times(start: Start, evictions: int, chunks: int) -> None:
    start().run()
    engine = start()
    request = engine.add()
    engine.step_and_wait()
    for _ in range(evictions):
        engine.step()
        # The reset waits for the running load and then empties the CPU tier.
        engine.manager.reset_cache()
        engine.manager.on_reset_flushed()
    assert engine.finish(request) == chunks * CHUNK_TOKENS


def test_a_read_only_tier_stores_nothing(start: Start, namespace: Namespace) -> None:
    if VLLM.is_before((0, 35)):
        with pytest.raises(ConfigurationError, match="no access_mode"):
            start(access_mode="read")
    else:
        start(access_mode="read").run()
    assert not list(namespace.list())


def test_shutdown_during_a_load_lets_vllm_unmap_the_cpu_tier(start: Start) -> None:
    start().run()
    engine = start()
    engine.add()
    engine.step_and_wait()
    engine.step()
    mapping = engine.manager.primary_tier._mmap_region.mmap_obj
    engine.scheduler.shutdown()
    assert mapping.closed


def test_a_misspelled_setting_is_refused_at_start(start: Start) -> None:
    with pytest.raises(ConfigurationError, match=r"budgte.*budget.*salt"):
        start(budgte=1)


@pytest.mark.parametrize("method", ["lookup", "load", "store", "unlock"])
def test_an_exception_of_the_client_is_a_miss(start: Start, method: str) -> None:
    start().run()
    engine = start()
    with patch.object(engine.tier.client, method, side_effect=RuntimeError("injected")) as failing:
        request = engine.add(range(6 * CHUNK_TOKENS + 1))
        eventually(engine.step)
    assert failing.called
    assert engine.cached_tokens[request] == (4 * CHUNK_TOKENS if method == "store" else 0)
    # The next request hits again.
    start().run(range(1, 2 * CHUNK_TOKENS + 2))
    request = engine.add(range(1, 2 * CHUNK_TOKENS + 2))
    eventually(engine.step)
    assert engine.cached_tokens[request] == 2 * CHUNK_TOKENS


def test_a_hit_that_waits_for_a_place_in_the_batch_is_kept(start: Start) -> None:
    start().run()
    engine = start()
    request = engine.add()
    engine.step_and_wait()
    # The scheduler looks the request up, and then finds no blocks for it.
    with patch.object(engine.scheduler.kv_cache_manager, "allocate_slots", return_value=None):
        for _ in range(3):
            engine.step_and_wait()
    assert engine.finish(request) == 4 * CHUNK_TOKENS
