"""`QuarryConnector` under vLLM's scheduler, with real bytes in the caches of its ranks.

The tests of keys, weights and LoRA adapters use it too.
"""

import copy
import time
from contextlib import AbstractContextManager, ExitStack
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from quarry_store import LocalCluster, Namespace
from quarry_store.errors import ConfigurationError, QuarryError
from support import MIB, eventually, frozen, nodes
from vllm_rig import (
    BLOCK_TOKENS,
    HIT,
    VLLM,
    Start,
    attention,
    folder,
    latent_attention,
    prompt,
    serve,
    setting,
    step_until_running,
    write_model,
)

if VLLM.is_before((0, 36)):
    pytest.skip("the connector needs vLLM 0.36", allow_module_level=True)

from prometheus_client import REGISTRY, Counter, Gauge, Histogram
from vllm.config import KVEventsConfig, KVTransferConfig, ParallelConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorBase_V1, SupportsHMA
from vllm.lora.request import LoRARequest
from vllm.plugins import load_general_plugins
from vllm.renderers.online_renderer import _reused_prompt_token_ids
from vllm.v1.metrics.prometheus import unregister_vllm_metrics
from vllm.v1.request import RequestStatus
from vllm.v1.worker.worker_base import WorkerWrapperBase

from quarry_store.vllm_connector import QuarryConnector
from vllm_ranks_rig import Device, Ranks, Stream, start

__all__ = ["folder", "start"]

HEADS = 4
BLOCK_BYTES = 4096
SMALL = {"hf_overrides": {"num_key_value_heads": HEADS}, "max_model_len": 4096}
PREFILL = {"do_remote_decode": True, "do_remote_prefill": False, "remote_engine_id": None}


def layers(kind: str = "full", ranks: int = 1) -> list[Any]:
    shape = {"heads": max(HEADS // ranks, 1), "head_size": 8}
    full, window = attention(**shape), attention(**shape, sliding_window=3 * BLOCK_TOKENS)
    kinds = {"full": [full] * 2, "hybrid": [full, window], "window": [window] * 2}
    return kinds[kind] if kind in kinds else [latent_attention()] * 2


def parallel(tensor: int = 1, pipeline: int = 1, **others: Any) -> Any:
    def adjust(config: VllmConfig) -> None:
        sizes = {"tensor_parallel_size": tensor, "pipeline_parallel_size": pipeline}
        config.parallel_config = ParallelConfig(**sizes, distributed_executor_backend="mp")
        vars(config.parallel_config).update(others)

    return adjust


def step_tokens(tokens: int) -> Any:
    def adjust(config: VllmConfig) -> None:
        config.scheduler_config.max_num_batched_tokens = config.scheduler_config.max_num_scheduled_tokens = tokens

    return adjust


@pytest.fixture
def small(start: Start) -> Start:
    """Starts engines whose chunks are two blocks of 4 KiB. `pool` is in chunks."""

    def small(*cluster: LocalCluster, pool: int = 256, **options: Any) -> Ranks:
        sizes = {"blocks_per_chunk": 2, "pool_bytes": pool * 2 * BLOCK_BYTES, "gpu_bytes": 16 * MIB}
        return start(*cluster, **{"layers": layers(), "model": SMALL} | sizes | options)

    return small


def spy(engine: Ranks, method: str, **options: Any) -> AbstractContextManager[Mock]:
    """On the scheduler's client for lookups, and on the last rank's for transfers."""
    client = engine.manager.client if method in ("lookup", "unlock") else engine.ranks[-1].worker.client
    return patch.object(client, method, **options or {"wraps": getattr(client, method)})


def prefill(engine: Ranks, tokens: list[int]) -> dict[str, Any]:
    """Returns the reply's `kv_transfer_params` as soon as there is a reply, as a proxy gets them."""
    request = engine.add(tokens, **PREFILL)
    engine.step_until(lambda: request in engine.replies)
    return engine.replies[request].kv_transfer_params


def hand_over(first: Ranks, second: Ranks, tokens: list[int]) -> int:
    """Returns how many of the tokens the second engine has computed."""
    request = second.add(tokens, **prefill(first, tokens))
    second.step_until(lambda: request in second.cached_tokens, first)
    return len(tokens) - second.finish(request)


# Models and parallelism


@pytest.mark.parametrize("kind", ["full", "hybrid", "window", "latent"])
def test_all_tensor_parallel_sizes_share_and_store_each_value_once(small: Start, kind: str) -> None:
    # Eight ranks are more than the heads.
    engines = [small(layers=layers(kind, ranks), adjust=parallel(ranks), pool=64) for ranks in (8, 1, 2)]
    for number, (writer, reader) in enumerate(zip(engines, engines[1:] + engines[:1], strict=True)):
        assert [*serve(writer, [prompt(number, 8)]), *serve(reader, [prompt(number, 8)])] == [0, 8]
    assert len({it.counted("blocks_succeeded")["store"] for it in engines}) == 1


def test_a_rank_whose_heads_are_interleaved_shares_only_with_its_own_size(small: Start) -> None:
    def reused(ranks: int) -> int:
        def adjust(config: VllmConfig) -> None:
            parallel(ranks)(config)
            config.cache_config.kv_cache_layout = "LBNHC"

        return serve(small(layers=layers(ranks=ranks), adjust=adjust), [prompt(0, 4)])[0]

    assert [reused(2), reused(1), reused(2)] == [0, 0, 4]


def test_layers_of_different_head_counts_share_only_with_their_own_size(small: Start) -> None:
    def reused(ranks: int) -> int:
        mixed = [attention(heads=HEADS // ranks, head_size=8), attention(heads=2 // ranks, head_size=16)]
        return serve(small(layers=mixed, adjust=parallel(ranks)), [prompt(0, 4)])[0]

    assert [reused(2), reused(1), reused(2)] == [0, 0, 4]


def test_a_stage_of_a_pipeline_may_lack_a_kind_of_layer(small: Start) -> None:
    options = {"layers": layers("hybrid", 2), "adjust": parallel(pipeline=2), "stages": (1, 1)}
    assert [serve(small(**options), [prompt(0, 8)]) for _ in range(2)] == [[0], [8]]


def test_a_hit_begins_within_a_chunk_and_streams_through_a_smaller_pool(small: Start) -> None:
    serve(small(), [prompt(0, 40)])
    engine = small(pool=8)
    assert [*serve(engine, [prompt(0, 1)]), *serve(engine, [prompt(0, 40)])] == [0, 40]
    assert engine.moved() == (20, 20, 0)


def test_a_chunk_that_lacks_one_head_ends_the_hit_and_is_stored_again(small: Start) -> None:
    writer = small(layers=layers(ranks=2), adjust=parallel(2))
    serve(writer, [prompt(0, 4)])
    with spy(writer, "store", side_effect=RuntimeError("injected")):
        serve(writer, [prompt(0, 8)])
    assert [serve(small(), [prompt(0, 8)]) for _ in range(2)] == [[4], [8]]


def test_the_defaults_follow_the_model_and_the_step(start: Start) -> None:
    engine = start(blocks_per_chunk=None, pool_bytes=None, adjust=step_tokens(8192))
    worker, token_bytes = engine.ranks[0].worker, 12 * 8 * 128 * 2 * 2
    assert (worker.layout.shards[-1], worker.layout.value_bytes) == ("/h7", (128 * token_bytes // 8,))
    assert len(worker.pool.memory) == 4 * (8192 + 128) * token_bytes
    assert engine.scheduler.recompute_kv_load_failures


# The pool


@pytest.mark.parametrize(("pool_steps", "drops"), [(None, False), (2, True)], ids=["the default", "half of it"])
def test_the_pool_keeps_up_with_full_steps_whose_blocks_are_reused(
    small: Start, pool_steps: int | None, drops: bool
) -> None:
    # The GPU has blocks for two steps, and a third takes those of the first while their copy is running.
    sizes = {"pool_bytes": pool_steps and pool_steps * 33 * 2 * BLOCK_BYTES, "gpu_bytes": 130 * BLOCK_BYTES}
    with patch("quarry_store._kv.vllm.connector.settings._POOL_BYTES_MIN", 0):
        engine = small(adjust=step_tokens(1024), model=SMALL | {"max_model_len": 1040}, **sizes)
    rank, prompts = engine.ranks[0], [prompt(number, 64) for number in range(10)]
    # Without a lookup, no step is idle.
    requests = [engine.add(it[:-1], kv_load_tiers=[]) for it in prompts]

    # The link has capacity, and no more: a transfer starts at the end of one step, and ends with the next.
    queue, due = rank.worker._queue, []

    def end_step() -> None:
        eventually(lambda: rank.worker.client.stats().stores.jobs == store.call_count)
        due.extend(queue.drain())
        Device.end_step(rank.device)

    slow = Mock(submit=queue.submit, drain=lambda: [due.pop() for _ in list(due)])
    with (
        spy(engine, "store") as store,
        patch.object(rank.worker, "_queue", slow),
        patch.object(rank.device, "end_step", end_step),
    ):
        for _ in prompts:
            engine.step()
        assert set(engine.replies) == set(requests)
        engine.finish(requests[-1])

    assert bool(engine.counted("dropped_values")) == drops
    assert (serve(small(), prompts) == [64] * 10) != drops


def test_steps_go_on_while_stores_are_stalled_and_reused_blocks_are_never_stored(
    own_cluster: LocalCluster, small: Start
) -> None:
    engine = small(own_cluster, pool=16, gpu_bytes=20 * BLOCK_BYTES, model=SMALL | {"max_model_len": 272})
    prompts = [prompt(number, 16) for number in range(4)]
    with frozen(nodes(own_cluster)):
        requests = [engine.add(it, kv_load_tiers=[]) for it in prompts]
        engine.step_until(lambda: requests[-1] in engine.replies)
        assert engine.moved()[2] == 0
    engine.finish(requests[-1])
    # The stores' share of the pool took twelve chunks, and the last prompt has kept its blocks.
    assert engine.counted("dropped_values") == {"vllm:quarry_dropped_values": 12 * HEADS}
    assert serve(small(own_cluster), prompts) == [16, 8, 0, 16]


def test_a_reset_ends_a_load_and_leaves_nothing_behind(small: Start) -> None:
    serve(small(), [prompt(0, 40)])
    engine = small(pool=8)
    request = engine.add(prompt(0, 40))
    engine.step_until(lambda: engine.moved()[1])
    assert not engine.core.reset_prefix_cache(reset_connector=True)
    assert engine.finish(request) == 0


# Queues


@pytest.mark.parametrize("kind", ["full", "hybrid"])
def test_hits_wait_for_the_pool_with_their_locks_while_a_miss_passes(small: Start, kind: str) -> None:
    prompts = [prompt(number, 16) for number in range(6)]
    serve(small(layers=layers(kind)), prompts)
    engine = small(layers=layers(kind), pool=4)
    with patch.object(engine.ranks[0].worker, "_start"):
        hits, miss = [engine.add(it) for it in prompts], engine.add(prompt(99, 2))
        assert step_until_running(engine, miss) == 0
        engine.step_until(lambda: engine.manager.client.locked >= 6 * 8 * HEADS and not engine.manager._running_lookups)
        engine.step()
        assert sum(engine.scheduler.requests[it].status == RequestStatus.WAITING_FOR_REMOTE_KVS for it in hits) == 2
    assert [engine.finish(it) for it in hits] == [16 * BLOCK_TOKENS] * 6


def test_many_requests_for_one_document_look_up_and_load_each_chunk_once(small: Start) -> None:
    serve(small(), [prompt(0, 200)])
    engine = small()
    with patch("quarry_store._kv.vllm.connector.stores.time", monotonic=lambda: 600.0):
        assert serve(engine, [prompt(0, 200)] * 32) == [200] * 32
    assert (engine.moved(), engine.counted("blocks_unused_hits")) == ((100, 100, 0), {})


def test_an_unknown_prompt_costs_a_lookup_of_its_head(small: Start) -> None:
    engine = small()
    assert serve(engine, [prompt(0, 200)]) == [0]
    assert engine.counted("blocks_requested") == {"lookup": 64, "store": 100 * HEADS}


def test_a_queue_of_hits_is_looked_up_in_jobs_of_one_round_trip(small: Start) -> None:
    prompts = [prompt(number, 200) for number in range(7)]
    serve(small(pool=1024), prompts)
    engine = small()
    requests, manager = [engine.add(it) for it in prompts], engine.manager
    with spy(engine, "lookup") as lookup:
        engine.step()
        # If the heads' answers arrived within a step, only the requests after that moment would go on in it.
        eventually(lambda: manager._poll() or not any(it.wait.unfinished_answer() for it in manager._waiting.values()))
        assert [engine.finish(it) for it in requests] == [200 * BLOCK_TOKENS] * 7
    assert max(len(it.args[0]) for it in lookup.call_args_list) == 2048


def test_hits_load_while_the_batch_is_full(small: Start) -> None:
    def adjust(config: VllmConfig) -> None:
        config.scheduler_config.max_num_seqs, config.scheduler_config.max_num_inflight_kv_loads = 1, 4

    serve(small(), [prompt(0, 8)])
    engine = small(adjust=adjust)
    running = engine.add(prompt(1, 1), reply_tokens=4000)
    step_until_running(engine, running)
    hit = engine.add(prompt(0, 8))
    engine.step_until(lambda: engine.moved()[1] == 4)
    assert hit not in engine.cached_tokens
    engine.scheduler.finish_requests(running, RequestStatus.FINISHED_ABORTED)
    assert engine.finish(hit) == 8 * BLOCK_TOKENS


@pytest.mark.parametrize("stage", ["lookup", "load"])
def test_an_aborted_request_leaves_no_lock(small: Start, stage: str) -> None:
    serve(small(), [prompt(0, 40)])
    engine = small(pool=8)
    request = engine.add(prompt(0, 40))
    engine.step()
    if stage == "load":
        engine.step_until(lambda: engine.moved()[1])
    engine.scheduler.finish_requests(request, RequestStatus.FINISHED_ABORTED)
    assert engine.finish(request) is None


# Conversations


@pytest.mark.parametrize("kind", ["full", "hybrid"])
def test_the_next_turn_finds_the_generated_tokens_on_another_server(small: Start, kind: str) -> None:
    # By default, vLLM keeps a window only at the end of a prompt.
    windows = {"adjust": setting("cache_config", "prefix_cache_retention_interval", 64)} if kind == "hybrid" else {}
    home = small(layers=layers(kind), **windows)
    home.finish(home.add(prompt(0, 4), reply_tokens=256))
    # The rig's model generates zeros.
    assert serve(small(layers=layers(kind)), [prompt(0, 4) + [0] * 256 + [7] * 20]) == [4 + 16]


def test_offload_prompt_only_leaves_the_generated_tokens_out(small: Start) -> None:
    home = small(offload_prompt_only=True)
    home.finish(home.add(prompt(0, 4), reply_tokens=256))
    assert serve(small(), [prompt(0, 4) + [0] * 256 + [7] * 20]) == [4]


def test_a_hit_on_the_gpu_is_copied_again_only_if_quarry_has_lost_it(small: Start, namespace: Namespace) -> None:
    def later_turn(blocks: int) -> int:
        """Returns the chunks that it has stored."""
        before = home.moved()[2]
        with patch("quarry_store._kv.vllm.connector.stores.time", monotonic=lambda: time.monotonic() + blocks):
            serve(home, [prompt(0, blocks)])
        return home.moved()[2] - before

    home = small()
    assert [later_turn(8), later_turn(10)] == [4, 1]
    assert all(namespace.delete_many(list(namespace.list())))
    assert later_turn(12) == 6
    assert serve(small(), [prompt(0, 12)]) == [12]


def test_a_reader_stores_and_promises_nothing(small: Start, namespace: Namespace) -> None:
    engine = small(access_mode="read")
    assert prefill(engine, prompt(0, 8)) is None
    engine.finish("")
    assert not list(namespace.list())


# The handover


@pytest.mark.parametrize("kind", ["full", "hybrid"])
def test_a_decoder_waits_for_the_stores_that_a_reply_has_promised(small: Start, kind: str) -> None:
    first, second = small(layers=layers(kind), pool=8), small(layers=layers(kind, 2), adjust=parallel(2), extra_wait=0)
    for number, tokens in enumerate([1024, 1025, 1055, 20]):
        assert hand_over(first, second, prompt(number, 70)[:tokens]) <= 2 * BLOCK_TOKENS
    assert second.counted("handovers") == {"complete": 4}


def test_a_handover_that_cannot_succeed_is_computed_and_counted(
    own_cluster: LocalCluster, small: Start, caplog: pytest.LogCaptureFixture
) -> None:
    def decode(engine: Ranks, number: int, params: dict[str, Any]) -> int | None:
        return engine.finish(engine.add(prompt(number, 8), **params))

    # The prefill servers take no further step, so their stores never run.
    promised = prefill(small(own_cluster), prompt(0, 8))
    impatient, patient = small(own_cluster, handover_wait=0.1), small(own_cluster, handover_wait=600, budget=1)
    assert decode(impatient, 0, promised) == 0
    assert decode(patient, 1, prefill(small(own_cluster, salt="other"), prompt(1, 8))) == 0
    assert [decode(patient, 2 + n, {"quarry_tokens": it}) for n, it in enumerate(["129", -1, [], True])] == [0] * 4
    with frozen(nodes(own_cluster)):
        assert decode(patient, 9, promised) == 0

    assert (impatient.counted("handovers"), patient.counted("handovers")) == (
        {"timeout": 1},
        {"other_keys": 1, "error": 1},
    )
    eventually(lambda: "raise handover_wait" in caplog.text and "has other keys" in caplog.text)


def test_a_handover_waits_for_no_stores_while_they_fail(own_cluster: LocalCluster, small: Start) -> None:
    first, second = small(own_cluster, budget=1), small(own_cluster, handover_wait=600)
    with frozen(nodes(own_cluster, "data")):
        for number in range(2):
            first.run(prompt(number, 8))
        assert hand_over(first, second, prompt(2, 8)) == len(prompt(2, 8))
    assert second.counted("handovers") == {"error": 1}

    numbers = count(3)
    eventually(lambda: hand_over(first, second, prompt(next(numbers), 8)) <= 2 * BLOCK_TOKENS)
    assert not prefill(first, prompt(next(numbers), 8))["quarry_failing"]


# Faults


def test_a_stalled_cluster_fails_no_request_and_delays_none_by_a_budget(
    own_cluster: LocalCluster, small: Start
) -> None:
    serve(small(own_cluster), [prompt(0, 32), prompt(1, 32)])
    engine = small(own_cluster, extra_wait=0.5)
    serve(engine, [prompt(2, 32)])

    with frozen(nodes(own_cluster, "data")):
        loading = engine.add(prompt(0, 32))
        assert step_until_running(engine, loading) == 0
        with frozen(nodes(own_cluster, "meta")):
            looking_up = engine.add(prompt(1, 32))
            assert step_until_running(engine, looking_up) == 0
            # Neither has waited for its job's budget.
            assert not engine.counted("blocks_failed_jobs")
    engine.finish(looking_up)
    assert [engine.replies[it].new_token_ids for it in (loading, looking_up)] == [[0], [0]]
    assert engine.counted("blocks_unused_hits")["late"] >= 16 * HEADS


def test_a_load_that_fails_on_one_rank_is_computed(small: Start) -> None:
    serve(small(), [prompt(0, 8)])
    engine = small(layers=layers(ranks=2), adjust=parallel(2))
    load = engine.ranks[-1].worker.client.load
    with spy(engine, "load", side_effect=lambda names, values: load([b"lost", *names[1:]], values)):
        request = engine.add(prompt(0, 8))
        assert engine.finish(request) == 0
    assert engine.replies[request].new_token_ids == [0]
    assert engine.counted("blocks_unused_hits") == {"load_failed": 4 * HEADS // 2}


def test_an_exception_is_a_miss_and_the_next_request_hits_again(small: Start) -> None:
    writer, engine = small(), small()
    faults = {
        "copy": patch.object(engine.ranks[0].device, "new_stream", side_effect=MemoryError),
        "lookup": spy(engine, "lookup", side_effect=RuntimeError),
        "load": spy(engine, "load", side_effect=RuntimeError),
        "keys": patch.object(engine.keys, "prefix", side_effect=RuntimeError),
        "admission": patch.object(engine.manager._admission, "_is_ready", side_effect=RuntimeError),
        "names": patch.object(engine.manager._admission, "start_load", side_effect=RuntimeError),
    }
    serve(writer, [prompt(number, 4) for number in range(len(faults) + 1)])
    for number, (name, fault) in enumerate(faults.items()):
        with fault as failing:
            assert (serve(engine, [prompt(number, 4)]), failing.called) == ([0], True), name
    assert serve(engine, [prompt(len(faults), 4)]) == [4]


# Several hosts


def second_host(path: Path) -> dict[str, Any]:
    """The second of two ranks loads the model from `path`."""

    def adjust_rank(config: VllmConfig) -> None:
        if config.parallel_config.rank == 1:
            config.model_config = copy.copy(config.model_config)
            config.model_config.model = str(path)

    return {"layers": layers(ranks=2), "adjust": parallel(2), "adjust_rank": adjust_rank}


def test_the_files_of_every_host_count(small: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    equal, stale = write_model(tmp_path / "equal"), write_model(tmp_path / "stale", b"old weights")
    serve(small(), [prompt(0, 4)])
    with patch("quarry_store._kv.vllm.hosts._POLL_SECONDS", 0):
        assert [serve(small(**second_host(it)), [prompt(0, 4)]) for it in (equal, stale)] == [[4], [0]]
    assert caplog.text.count("files differ between the hosts of ranks 0 and 1") == 1


def test_the_encoding_of_every_host_counts(small: Start) -> None:
    def adjust_rank(config: VllmConfig) -> None:
        if config.parallel_config.rank == 1:
            config.additional_config = {"scale": 2}

    options = {"layers": layers(ranks=2), "adjust": parallel(2)}
    assert serve(small(**options), [prompt(0, 4)]) == [0]
    assert [serve(small(**options, adjust_rank=adjust_rank), [prompt(0, 4)]) for _ in range(2)] == [[0], [4]]


def test_a_lora_from_a_folder_is_private_across_hosts(
    small: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "adapter_model.safetensors").write_bytes(b"weights")
    copied = write_model(tmp_path / "model")
    for _ in range(2):
        with patch("quarry_store._kv.vllm.hosts._POLL_SECONDS", 0):
            engine = small(**second_host(copied))
        request = engine.request(prompt(0, 4))
        request.lora_request = LoRARequest("sql", 1, str(tmp_path))
        engine.core.add_request(request)
        assert engine.finish(request.request_id) == 0
    assert caplog.text.count("other hosts may have other files") == 2


# Beside other parts of vLLM


def test_an_engine_that_wakes_up_remembers_its_update_and_has_left_the_device_before(small: Start) -> None:
    serve(small(), [prompt(0, 4)])
    engine = small()
    engine.update(1)
    (rank,) = engine.ranks
    request = engine.add(prompt(1, 4))
    engine.step_until(lambda: rank.worker._copies)

    rank.connector.unregister_kv_caches()
    assert all(stream.done() for _, stream in rank.device._pending)
    engine.scheduler.connector.set_xfer_handshake_metadata_pp_aware({(0, 0): rank.connector.get_handshake_metadata()})
    engine.finish(request)
    assert serve(engine, [prompt(0, 4)]) == [0]


def test_the_rows_of_a_copy_that_may_still_land_are_never_used_again(small: Start) -> None:
    serve(small(), [prompt(0, 4)])
    engine = small(pool=8)

    def cached_blocks(seed: int) -> int:
        request = engine.add(prompt(seed, 4))
        engine.step_until(lambda: not engine.scheduler.has_requests())
        assert len(engine.ranks[0].worker._free_rows) == 6
        return engine.cached_tokens[request] // BLOCK_TOKENS

    # vLLM gives such a copy up, and cannot tell whether the device has.
    with patch.object(Stream, "done", side_effect=OSError("the device is gone")):
        assert cached_blocks(1) == 0
    assert cached_blocks(0) == 4
    with pytest.raises(OSError, match="the device is gone"):
        engine.close()
    assert serve(small(), [prompt(1, 4)]) == [0]


def test_a_multi_connector_needs_the_policy_that_recomputes(start: Start) -> None:
    def beside_another(**policy: str) -> Any:
        def wrap(own: KVTransferConfig) -> KVTransferConfig:
            quarry = {"kv_connector": own.kv_connector, "kv_connector_extra_config": own.kv_connector_extra_config}
            other = {"kv_connector": "Idle", "kv_connector_module_path": __name__}
            connectors = [it | {"kv_role": "kv_both"} for it in (other, quarry)]
            extra = {"connectors": connectors}
            return KVTransferConfig(
                kv_connector="MultiConnector", kv_role="kv_both", kv_connector_extra_config=extra, **policy
            )

        return wrap

    with pytest.raises(ConfigurationError, match='add "kv_load_failure_policy": "recompute"'):
        start(wrap=beside_another())
    engine = start(wrap=beside_another(kv_load_failure_policy="recompute"), handover_wait=600)
    assert [start().run(), engine.run()] == [0, HIT]
    # The other connector delivers this prompt, so Quarry's promise delays nothing.
    assert engine.finish(engine.add(prompt(1, 8), do_remote_prefill=True, quarry_tokens=129)) == 0


def alone_and_in_multi_connector(**settings: object) -> list[KVTransferConfig]:
    quarry: Any = {"kv_connector": "QuarryConnector", "kv_role": "kv_both", "kv_connector_extra_config": settings}
    multi = {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [quarry]}}
    return [KVTransferConfig(**quarry), KVTransferConfig(**quarry | multi, kv_load_failure_policy="recompute")]


def test_the_transfer_parameters_of_a_chat_cannot_replace_its_messages() -> None:
    def replacement(transfer: KVTransferConfig) -> list[int] | None:
        request = Mock(kv_transfer_params={"prompt_token_ids": [40, 41]}, echo=False, return_prompt_text=False)
        return _reused_prompt_token_ids(request, Mock(config=Mock(kv_transfer_config=transfer)), [])

    nixl = KVTransferConfig(kv_connector="NixlConnector", kv_role="kv_both")
    assert [replacement(it) for it in (*alone_and_in_multi_connector(), nixl)] == [None, None, [40, 41]]


class Idle(KVConnectorBase_V1, SupportsHMA):
    """A connector that has nothing, and stores nothing."""

    def get_num_new_matched_tokens(self, *_: object) -> tuple[int, bool]:
        return 0, False

    def request_finished_all_groups(self, *_: object) -> tuple[bool, None]:
        return False, None

    def build_connector_meta(self, *_: object) -> None: ...

    save_kv_layer = start_load_kv = update_state_after_alloc = build_connector_meta
    wait_for_layer_load = wait_for_save = build_connector_meta


def test_events_have_tokens_and_parents_and_vllm_forgets_them_afterwards(small: Start) -> None:
    config = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
    serve(small(), [prompt(0, 4)])
    engine = small(adjust=lambda it: setattr(it, "kv_events_config", config))
    with patch.object(engine.scheduler.kv_event_publisher, "publish") as publish:
        serve(engine, [prompt(0, 8)])

    events = [it for call in publish.call_args_list for it in call.args[0].events if it.medium != "GPU"]
    assert [(type(it).__name__, it.medium) for it in events] == [("BlockStored", "STORAGE")] * 2
    assert events[0].token_ids + events[1].token_ids == prompt(0, 8)[4 * BLOCK_TOKENS : -1]
    assert events[0].parent_block_hash is not None
    assert events[1].parent_block_hash == events[0].block_hashes[-1]
    assert not engine.connector._events_tracker._pending_event_metadata


def test_the_counters_reach_vllms_registry_also_for_a_second_engine(small: Start, namespace: Namespace) -> None:
    engine = small()
    kinds = {it: it for it in (Counter, Gauge, Histogram)}
    with ExitStack() as cleanup:
        cleanup.callback(unregister_vllm_metrics)
        for _ in range(2):
            unregister_vllm_metrics()
            metrics = QuarryConnector.build_prom_metrics(engine.core.vllm_config, kinds, ["engine"], {0: ["0"]})

        make_stats = engine.scheduler.make_stats

        def observe(*arguments: Any, **options: Any) -> Any:
            stats = make_stats(*arguments, **options)
            metrics.observe(stats.kv_connector_stats or {})
            assert "quarry" not in str(QuarryConnector.build_kv_connector_stats(stats.kv_connector_stats).reduce())
            return stats

        with patch.object(engine.scheduler, "make_stats", observe):
            serve(engine, [prompt(0, 8)])
        labels = {"engine": "0", "namespace": namespace.name, "kind": "store"}
        assert REGISTRY.get_sample_value("vllm:quarry_blocks_bytes_total", labels) == 8 * BLOCK_BYTES


REFUSED = {
    r"budgte.*budget.*handover_wait": {"budgte": 1},
    "pool_bytes is 24576, but four chunks of this model need 32768": {"pool": 3},
    "pool_bytes must be a number": {"pool_bytes": "1GiB"},
    "blocks_per_chunk must be at least 1": {"blocks_per_chunk": 0},
    "handover_wait must be 0 or more": {"handover_wait": -1},
    "sync_load_budget_bytes": {"sync_load_budget_bytes": MIB},
    "external launcher": {"adjust": parallel(2, distributed_executor_backend="external_launcher")},
    "prefill context parallelism": {"adjust": parallel(prefill_context_parallel_size=2)},
}


def test_what_the_connector_cannot_serve_is_refused_at_the_start(small: Start) -> None:
    def other_chunks(config: VllmConfig) -> None:
        extra = config.kv_transfer_config.kv_connector_extra_config | {"blocks_per_chunk": 4}
        config.kv_transfer_config = copy.copy(config.kv_transfer_config)
        config.kv_transfer_config.kv_connector_extra_config = extra

    for message, options in (REFUSED | {"rank 0 has .* chunks of 4 blocks": {"adjust_rank": other_chunks}}).items():
        with pytest.raises(ConfigurationError, match=message):
            small(**options)


def test_a_worker_refuses_wrong_settings_before_it_loads_the_weights(
    cluster: LocalCluster, namespace: Namespace, tmp_path: Path
) -> None:
    def start_worker(transfer: KVTransferConfig | None) -> None:
        worker = WorkerWrapperBase()
        worker.worker, worker._worker_extension_cls = Mock(), None
        worker.vllm_config = Mock(kv_transfer_config=transfer, parallel_config=ParallelConfig())
        with patch("vllm.v1.worker.worker_base.set_current_vllm_config"):
            worker.init_device()

    load_general_plugins()
    right = {"cluster": str(cluster.file), "namespace": namespace.name}
    alone, multi = alone_and_in_multi_connector(**right)
    for transfer in (None, alone, multi):
        start_worker(transfer)

    multi.kv_load_failure_policy = "fail"
    with pytest.raises(ConfigurationError, match="kv_load_failure_policy"):
        start_worker(multi)
    wrong = {
        "budgte": 1,
        "pool_bytes": "1GiB",
        "blocks_per_chunk": 0,
        "handover_wait": -1,
        "offload_prompt_only": "maybe",
        "access_mode": "all",
        "salt": True,
        "harmless_rpcs": "profile",
        "sync_load_budget_bytes": MIB,
        "cluster": str(tmp_path / "missing.toml"),
        "namespace": "missing",
    }
    for name, value in wrong.items():
        for transfer in alone_and_in_multi_connector(**right | {name: value}):
            with pytest.raises((QuarryError, ValueError), match=name):
                start_worker(transfer)
