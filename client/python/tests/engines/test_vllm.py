"""vLLM's scheduler, connector, tiering manager and CPU tier drive the adapter. Only the GPU worker is replaced."""

import json
import os
import shlex
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

os.environ.update(VLLM_NO_USAGE_STATS="1", DO_NOT_TRACK="1", HF_HUB_OFFLINE="1")

import numpy as np
import pytest
import torch
from pydantic import TypeAdapter
from vllm import ModelRegistry, SamplingParams
from vllm.config import CacheConfig, DeviceConfig, KVTransferConfig, ModelConfig, SchedulerConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
    OffloadingWorkerMetadata,
)
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_planning, kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager
from vllm.v1.engine.core import EngineCore
from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheLayerConfig
from vllm.v1.kv_offload.base import LookupResult, ReqContext, ScheduleEndContext
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

from quarry_store import LocalCluster, Namespace
from quarry_store.errors import ConfigurationError
from support import MIB, code_blocks, damage, eventually, frozen, nodes, payload

Layers = list[KVCacheLayerConfig]
Start = Callable[..., "Engine"]

BLOCK_TOKENS = 16
CHUNK_TOKENS = 4 * BLOCK_TOKENS
CHUNK_BYTES = 3 * MIB
LAYER = AttentionSpec(block_size=BLOCK_TOKENS, num_kv_heads=8, head_size=128, dtype=torch.bfloat16)
FULL = [FullAttentionManager.layer_config(LAYER)] * 12
HYBRID = FULL[:6] + [SlidingWindowManager.layer_config(LAYER, sliding_window=CHUNK_TOKENS)] * 6
# Four chunks, and the last token, which vLLM always computes.
PROMPT = range(4 * CHUNK_TOKENS + 1)


class EmptyForCausalLM(torch.nn.Module):
    """vLLM inspects the model's class. A built-in one would be imported in a slow subprocess."""

    def __init__(self, vllm_config: VllmConfig, prefix: str = "") -> None: ...
    def embed_input_ids(self, input_ids: torch.Tensor) -> None: ...
    def forward(self, input_ids: torch.Tensor, positions: torch.Tensor) -> None: ...
    def compute_logits(self, hidden_states: torch.Tensor) -> None: ...


def documented_config(cpu_chunks: int, settings: dict[str, object]) -> KVTransferConfig:
    *_, option, text = shlex.split(code_blocks("docs/use/engines/vllm.md", "sh")[0])
    assert option == "--kv-transfer-config"
    config = TypeAdapter(KVTransferConfig).validate_json(text)
    config.kv_connector_extra_config["cpu_bytes_to_use"] = cpu_chunks * CHUNK_BYTES
    config.kv_connector_extra_config["secondary_tiers"][0].update(settings)
    return config


def new_scheduler(model: ModelConfig, layers: Layers, transfer: KVTransferConfig) -> Scheduler:
    config = VllmConfig(
        model_config=model,
        device_config=DeviceConfig("cpu"),
        cache_config=CacheConfig(block_size=BLOCK_TOKENS),
        scheduler_config=SchedulerConfig(max_model_len=1024, is_encoder_decoder=False, async_scheduling=False),
        kv_transfer_config=transfer,
    )
    config.cache_config.kv_cache_layout = "LBNHC"
    # vLLM turns hybrid caches off if it finds no device.
    config.scheduler_config.disable_hybrid_kv_cache_manager = False
    workers = [{f"model.layers.{index}.attn": layer for index, layer in enumerate(layers)}]
    groups = kv_cache_planning.get_global_kv_cache_groups(config, workers)
    caches = kv_cache_planning.get_kv_cache_configs(config, workers, [1024 * MIB], groups)
    cache = kv_cache_utils.generate_scheduler_kv_cache_config(caches)
    cache.hash_block_size = cache.cache_hit_alignment_tokens = BLOCK_TOKENS
    config.cache_config.num_gpu_blocks = cache.num_blocks
    kv_cache_utils.init_none_hash(sha256)
    return Scheduler(config, cache, StructuredOutputManager(config), BLOCK_TOKENS, BLOCK_TOKENS)


class Engine:
    """A scheduler, and a worker that derives each chunk's bytes from its key and checks all that it receives."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.connector = scheduler.connector.connector_scheduler
        self.manager = self.connector.manager
        (self.tier,) = self.manager.secondary_tiers
        self.stored = []
        self.cached_tokens = {}
        # The constructor would start workers.
        self.core = EngineCore.__new__(EngineCore)
        self.core.vllm_config, self.core.scheduler, self.core.model_executor = scheduler.vllm_config, scheduler, Mock()

    def add(self, prompt: range = PROMPT) -> str:
        hasher = kv_cache_utils.get_request_block_hasher(BLOCK_TOKENS, sha256, 0)
        request = Request(uuid.uuid4().hex, list(prompt), SamplingParams(max_tokens=1), None, block_hasher=hasher)
        self.scheduler.add_request(request)
        return request.request_id

    def step(self) -> bool:
        """Returns whether the engine is idle afterwards."""
        plan = self.scheduler.schedule()
        self.cached_tokens.update({it.req_id: it.num_computed_tokens for it in plan.scheduled_new_reqs})
        ids = list(plan.num_scheduled_tokens)
        transfers = self._transfer(plan.kv_connector_metadata)
        output = ModelRunnerOutput(req_ids=ids, sampled_token_ids=[[0] for _ in ids], kv_connector_output=transfers)
        self.scheduler.update_from_output(plan, output)
        return not self.scheduler.has_requests()

    def step_and_wait(self) -> None:
        self.step()
        self.tier.drain_jobs()

    def finish(self, request: str) -> int | None:
        """Returns how many of the request's tokens came from a cache, and checks that nothing is left behind."""
        eventually(self.step)
        assert self.tier.client.locked == 0
        assert not self.tier._requests
        return self.cached_tokens.get(request)

    def run(self, prompt: range = PROMPT) -> int | None:
        return self.finish(self.add(prompt))

    def update(self, version: str | None = None) -> None:
        for method in ("start_weight_update", "update_weights", "finish_weight_update"):
            self.core.collective_rpc(method)
        if version:
            self.core.set_weight_version(version)

    def reset(self) -> None:
        assert self.core.reset_prefix_cache(reset_connector=True)
        eventually(self.step)

    def _transfer(self, jobs: OffloadingConnectorMetadata) -> KVConnectorOutput:
        for key, chunk in self._chunks(jobs.store_jobs):
            chunk[:] = np.frombuffer(payload(key, chunk.size), chunk.dtype)
            self.stored.append(key)
        for key, chunk in self._chunks(jobs.load_jobs):
            assert np.array_equal(chunk, np.frombuffer(payload(key, chunk.size), chunk.dtype))
        return KVConnectorOutput(
            finished_recving={job.req_id for job in jobs.load_jobs.values() if not job.sync},
            kv_connector_worker_meta=OffloadingWorkerMetadata(dict.fromkeys(jobs.store_jobs | jobs.load_jobs, 1)),
        )

    def _chunks(self, jobs: Iterable[int]) -> Iterator[tuple[bytes, np.ndarray]]:
        primary = self.manager.primary_tier
        for job in jobs:
            for key in self.connector._job_statuses[job].keys:
                yield key, np.asarray(primary.get_kv_memoryview())[primary._policy.get(key).chunk_id]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> ModelConfig:
    folder = tmp_path_factory.mktemp("model")
    (folder / "config.json").write_text(json.dumps({"model_type": "llama", "architectures": ["EmptyForCausalLM"]}))
    ModelRegistry.register_model("EmptyForCausalLM", EmptyForCausalLM)
    return ModelConfig(str(folder), skip_tokenizer_init=True, dtype="bfloat16", max_model_len=1024)


@pytest.fixture
def start(model: ModelConfig, cluster: LocalCluster, namespace: Namespace) -> Iterator[Start]:
    """Starts engines that share a namespace."""
    with ExitStack() as cleanup:

        def start(
            own_cluster: LocalCluster | None = None, *, layers: Layers = FULL, cpu_chunks: int = 16, **settings: object
        ) -> Engine:
            defaults = {"cluster": str((own_cluster or cluster).file), "budget": 30}
            if own_cluster is None:
                defaults["namespace"] = namespace.name
            scheduler = new_scheduler(model, layers, documented_config(cpu_chunks, defaults | settings))
            cleanup.callback(scheduler.shutdown)
            return Engine(scheduler)

        yield start


def spy(engine: Engine, method: str) -> AbstractContextManager[Mock]:
    return patch.object(engine.tier.client, method, wraps=getattr(engine.tier.client, method))


@pytest.mark.parametrize("layers", [FULL, HYBRID], ids=["full", "hybrid"])
def test_a_second_engine_loads_the_whole_prefix(start: Start, layers: Layers) -> None:
    assert start(layers=layers).run() == 0
    assert start(layers=layers).run() == 4 * CHUNK_TOKENS


def test_the_requests_of_a_step_share_one_lookup_and_load_a_common_prefix_once(start: Start) -> None:
    start().run()
    engine = start()
    with spy(engine, "lookup") as lookup, spy(engine, "load") as load:
        requests = [engine.add(), engine.add(range(6 * CHUNK_TOKENS)), engine.add(range(1, 200))]
        assert [engine.finish(it) for it in requests] == [4 * CHUNK_TOKENS, 4 * CHUNK_TOKENS, 0]
    assert (lookup.call_count, load.call_count) == (1, 1)


def test_a_hit_survives_a_delete_and_the_abort_of_another_request(start: Start, namespace: Namespace) -> None:
    start().run()
    engine = start()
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
    for _ in range(evictions):
        engine.step_and_wait()
        engine.step()
        # The reset waits for the running load and then empties the CPU tier.
        engine.manager.reset_cache()
        engine.manager.on_reset_flushed()
    assert engine.finish(request) == chunks * CHUNK_TOKENS


def test_only_engines_with_the_same_format_and_salt_share_chunks(start: Start) -> None:
    writer = start()
    writer.run()
    config = writer.tier._offloading_spec.config

    def finds(**changes: object) -> bool:
        manager = TieringOffloadingSpec(replace(config, engine_id=uuid.uuid4().hex, **changes)).get_manager()
        (tier,) = manager.secondary_tiers
        try:
            assert tier.lookup(writer.stored[0], ReqContext("request")) is LookupResult.RETRY
            tier.on_schedule_end(ScheduleEndContext((), ()))
            tier.drain_jobs()
            return tier.lookup(writer.stored[0], ReqContext("request")) is LookupResult.HIT
        finally:
            manager.shutdown()

    assert finds(parallel=replace(config.parallel, data_parallel_size=2, data_parallel_index=1))
    assert not finds(parallel=replace(config.parallel, tp_size=2))
    assert not finds(model=replace(config.model, name="other"))
    assert not finds(model=replace(config.model, dtype="float16"))
    assert not finds(kv_cache_layout="LBHNC")
    assert not finds(canonical_layout=True)
    assert start(salt="weights-2").run() == 0


def test_models_without_a_salt_are_told_apart_by_their_files_or_cause_a_warning(
    start: Start, model: ModelConfig, caplog: pytest.LogCaptureFixture
) -> None:
    def run(weights: bytes, salt: str = "") -> int | None:
        file.write_bytes(weights)
        return start(salt=salt).run()

    assert start(salt="").run() == 0
    file = Path(model.model) / "model.safetensors"
    assert [run(b"first"), run(b"other"), run(b"first")] == [0, 0, 4 * CHUNK_TOKENS]
    assert [run(b"first", "1"), run(b"other", "1")] == [0, 4 * CHUNK_TOKENS]
    assert caplog.text.count("only by its name") == 1


@pytest.mark.parametrize("order", [("reset", "update"), ("update", "reset")], ids=" then ".join)
def test_keys_follow_an_update(start: Start, order: tuple[str, str]) -> None:
    first, second, third = start(), start(), start()
    assert first.run() == 0
    for step in order:
        first.reset() if step == "reset" else first.update("2")
    assert first.run(range(6 * CHUNK_TOKENS + 1)) == 0
    second.update("2")
    assert [it.run(range(6 * CHUNK_TOKENS + 1)) for it in (second, third)] == [6 * CHUNK_TOKENS, 4 * CHUNK_TOKENS]


def test_an_update_without_a_version_or_a_reset_ends_sharing_with_a_warning(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    unreset, unversioned, updated = start(), start(), start()
    unreset.run()
    unreset.update("2")
    unreset.run(range(6 * CHUNK_TOKENS + 1))
    unversioned.update()
    updated.update("2")
    assert unversioned.run() == 0
    assert updated.run(range(6 * CHUNK_TOKENS + 1)) == 0
    assert caplog.text.count("still holds KV") == caplog.text.count("their version is still 'default'") == 1


def test_a_read_only_tier_stores_nothing(start: Start, namespace: Namespace) -> None:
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
    with pytest.raises(ConfigurationError, match="budgte"):
        start(budgte=1)
