"""vLLM's scheduler, connector, tiering manager and CPU tier drive the tier. Only the GPU worker is replaced.

`vllm_ranks_rig` builds on this for the connector.
"""

import json
import os
import shlex
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

os.environ.update(VLLM_NO_USAGE_STATS="1", DO_NOT_TRACK="1", HF_HUB_OFFLINE="1")

import numpy as np
import pytest
import torch
from pydantic import TypeAdapter
from vllm import ModelRegistry, SamplingParams
from vllm.config import (
    CacheConfig,
    DeviceConfig,
    KVTransferConfig,
    ModelConfig,
    ParallelConfig,
    SchedulerConfig,
    VllmConfig,
)
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.utils.hashing import sha256
from vllm.v1 import kv_cache_interface
from vllm.v1.core import kv_cache_planning, kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager
from vllm.v1.engine.core import EngineCore, EngineCoreProc
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from quarry_store import LocalCluster, Namespace
from quarry_store._kv.vllm.compat import VLLM
from quarry_store._kv.vllm.tier.tiering import Connector
from support import MIB, code_blocks, eventually, payload

Layers = list[Any]
Start = Callable[..., "Engine"]
Adjust = Callable[[VllmConfig], object]

BLOCK_TOKENS = 16
CHUNK_TOKENS = 4 * BLOCK_TOKENS
CHUNK_BYTES = 3 * MIB
GPU_BYTES = 1024 * MIB
LOADED_WEIGHTS = 0
# Four chunks, and the last token, which vLLM always computes.
PROMPT = range(4 * CHUNK_TOKENS + 1)
HIT = 4 * CHUNK_TOKENS


def attention(*, heads: int = 8, head_size: int = 128, dtype: torch.dtype = torch.bfloat16, **window: int) -> Any:
    """One layer of one worker, with full attention or a `sliding_window`."""
    shape = {"block_size": BLOCK_TOKENS, "num_kv_heads": heads, "head_size": head_size, "dtype": dtype}
    if VLLM.is_before((0, 35)):
        spec = kv_cache_interface.SlidingWindowSpec if window else kv_cache_interface.FullAttentionSpec
        return spec(**shape, **window)
    manager = SlidingWindowManager if window else FullAttentionManager
    return manager.layer_config(kv_cache_interface.AttentionSpec(**shape), **window)


def latent_attention() -> Any:
    shape = {"block_size": BLOCK_TOKENS, "num_kv_heads": 1, "head_size": 576, "dtype": torch.bfloat16}
    spec = kv_cache_interface.MLAAttentionSpec(**shape)
    return spec if VLLM.is_before((0, 35)) else FullAttentionManager.layer_config(spec)


LATENT = [latent_attention()] * 12
FULL = [attention()] * 12
HYBRID = FULL[:6] + [attention(sliding_window=CHUNK_TOKENS)] * 6


class EmptyForCausalLM(torch.nn.Module):
    """vLLM inspects the model's class. A built-in one would be imported in a slow subprocess."""

    def __init__(self, vllm_config: VllmConfig, prefix: str = "") -> None: ...
    def embed_input_ids(self, input_ids: torch.Tensor) -> None: ...
    def forward(self, input_ids: torch.Tensor, positions: torch.Tensor) -> None: ...
    def compute_logits(self, hidden_states: torch.Tensor) -> None: ...


def first_config(page: str) -> KVTransferConfig:
    """The configuration in the first command of a guide."""
    *_, option, text = shlex.split(code_blocks(page, "sh")[0])
    assert option == "--kv-transfer-config"
    return TypeAdapter(KVTransferConfig).validate_json(text)


def documented_config(cpu_chunks: int, settings: dict[str, object], connector: dict[str, object]) -> KVTransferConfig:
    config = first_config("docs/use/engines/vllm-tier.md")
    sizes = {"cpu_bytes_to_use": cpu_chunks * CHUNK_BYTES, "blocks_per_chunk": CHUNK_TOKENS // BLOCK_TOKENS}
    config.kv_connector_extra_config.update(sizes | connector)
    config.kv_connector_extra_config["secondary_tiers"][0].update(settings)
    return config


def new_executor(config: VllmConfig) -> Mock:
    """Each of its `models` belongs to one rank."""
    models = [torch.nn.Linear(4, 4, bias=False).requires_grad_(False) for _ in range(config.parallel_config.world_size)]
    for model in models:
        model.weight.fill_(LOADED_WEIGHTS)
    workers = [SimpleNamespace(vllm_config=config, get_model=Mock(return_value=it)) for it in models]

    def call(method: Any, _timeout: object = None, args: Sequence[object] = (), *_: object) -> list[object]:
        return [method(worker, *args) if callable(method) else None for worker in workers]

    return Mock(models=models, workers=workers, is_sleeping=False, collective_rpc=Mock(side_effect=call))


def construct(self: EngineCore, config: VllmConfig, cache: Any, shake_hands: Callable[[EngineCore], None]) -> None:
    """Replaces the constructor, which would start workers. The adapter finds the core by the name `self`."""
    self.vllm_config, self.model_executor = config, new_executor(config)
    stats = {} if VLLM.is_before((0, 36)) else {"collect_stats": True}
    self.scheduler = Scheduler(config, cache, StructuredOutputManager(config), BLOCK_TOKENS, BLOCK_TOKENS, **stats)
    shake_hands(self)


def new_core(
    model: ModelConfig,
    layers: Layers,
    transfer: KVTransferConfig | None,
    adjust: Adjust,
    gpu_bytes: int = GPU_BYTES,
    *,
    stages: Sequence[int] = (),
    is_in_process: bool = False,
    start_ranks: Callable[[EngineCore, list[Any]], None] = lambda *_: None,
) -> EngineCore:
    """`stages` has the number of layers in each stage of a pipeline. `start_ranks` gets the caches of the workers."""
    config = VllmConfig(
        model_config=model,
        device_config=DeviceConfig("cpu"),
        cache_config=CacheConfig(block_size=BLOCK_TOKENS),
        scheduler_config=SchedulerConfig(
            max_model_len=model.max_model_len, is_encoder_decoder=False, async_scheduling=False
        ),
        kv_transfer_config=transfer,
    )
    config.cache_config.kv_cache_layout = "LBNHC"
    # vLLM turns hybrid caches off if it finds no device.
    config.scheduler_config.disable_hybrid_kv_cache_manager = False
    adjust(config)
    worker = {f"model.layers.{index}.attn": layer for index, layer in enumerate(layers)}
    workers = [worker] * config.parallel_config.world_size
    if stages:
        rest = iter(worker.items())
        workers = [dict(islice(rest, count)) for count in stages]
    groups = kv_cache_planning.get_global_kv_cache_groups(config, workers)
    plan = config, workers, [gpu_bytes] * len(workers), groups
    if VLLM.is_before((0, 36)):
        own_caches = kv_cache_planning.get_kv_cache_configs(*plan)
        cache = kv_cache_utils.generate_scheduler_kv_cache_config(own_caches)
    else:
        cache, own_caches = kv_cache_planning.plan_kv_cache(*plan)
    for it in (cache, *own_caches):
        it.hash_block_size = it.cache_hit_alignment_tokens = BLOCK_TOKENS
    config.cache_config.num_gpu_blocks = cache.num_blocks
    kv_cache_utils.init_none_hash(sha256)
    core = object.__new__(EngineCore if is_in_process else EngineCoreProc)
    construct(core, config, cache, lambda it: start_ranks(it, own_caches))
    return core


class Engine:
    """A scheduler, and a worker that derives each chunk's bytes from its key and checks all that it receives."""

    def __init__(self, core: EngineCore) -> None:
        self.core = core
        scheduler = self.scheduler = core.scheduler
        self.stored: list[bytes] = []
        self.cached_tokens: dict[str, int] = {}
        if scheduler.connector:
            self._attach()

    def _attach(self) -> None:
        self.connector = self.scheduler.connector.connector_scheduler
        self.manager = self.connector.manager
        (self.tier,) = self.manager.secondary_tiers

    def close(self) -> None:
        self.scheduler.shutdown()

    @property
    def keys(self) -> Any:
        return self.tier._keys

    def moved(self) -> tuple[int, int, int]:
        """The chunks that were found, loaded and stored."""
        stats = self.tier.client.stats()
        return stats.lookups.succeeded, stats.loads.succeeded, stats.stores.succeeded

    def wait_for_files(self) -> None:
        self.keys.weights._files.result(60)

    def request(self, prompt: Iterable[int], reply_tokens: int = 1, **transfer: object) -> Request:
        """`transfer` has its `kv_transfer_params`."""
        hasher = kv_cache_utils.get_request_block_hasher(BLOCK_TOKENS, sha256, 0)
        extra = {"kv_transfer_params": transfer} if transfer else None
        sampling = SamplingParams(max_tokens=reply_tokens, extra_args=extra)
        return Request(uuid.uuid4().hex, list(prompt), sampling, None, block_hasher=hasher)

    def add(self, prompt: Iterable[int] = PROMPT, reply_tokens: int = 1, **transfer: object) -> str:
        request = self.request(prompt, reply_tokens, **transfer)
        self.core.add_request(request)
        return request.request_id

    def step(self) -> bool:
        """Returns whether the engine is idle afterwards."""
        plan = self.scheduler.schedule()
        self.scheduler.update_from_output(plan, self.execute(plan))
        return not self.scheduler.has_requests()

    def execute(self, plan: Any, until: float = 0.0) -> ModelRunnerOutput:
        """The device is busy until the monotonic time `until`."""
        for new in plan.scheduled_new_reqs:
            self.cached_tokens.setdefault(new.req_id, new.num_computed_tokens)
        ids = list(plan.num_scheduled_tokens)
        requests = [self.scheduler.requests[it] for it in ids]
        tokens = [[] if it.num_computed_tokens < it.num_tokens else [0] for it in requests]
        transfers = self._transfer(plan, until) if self.scheduler.connector else None
        time.sleep(max(until - time.monotonic(), 0))
        return ModelRunnerOutput(req_ids=ids, sampled_token_ids=tokens, kv_connector_output=transfers)

    def step_and_wait(self) -> None:
        self.step()
        self.tier.drain_jobs()

    def finish(self, request: str) -> int | None:
        """Returns how many of the request's tokens came from a cache, and checks that nothing is left behind."""
        eventually(self.step)
        assert self.tier.client.locked == 0
        assert not self.tier._requests
        assert Connector(self.connector).free_chunks() == len(self.tier.memory)
        return self.cached_tokens.get(request)

    def run(self, prompt: range = PROMPT) -> int | None:
        return self.finish(self.add(prompt))

    def write(self, weights: int, rank: int = -1) -> None:
        """Changes the model without any call of the engine."""
        self.core.model_executor.models[rank].weight[-1, -1] = weights

    def update(self, weights: int, version: str | None = None) -> None:
        for method in ("start_weight_update", "update_weights"):
            self.core.collective_rpc(method)
        self.write(weights)
        self.core.collective_rpc("finish_weight_update")
        if version:
            self.core.set_weight_version(version)

    def reset(self) -> None:
        assert self.core.reset_prefix_cache(reset_connector=True)
        eventually(self.step)

    def _transfer(self, plan: Any, until: float) -> KVConnectorOutput:
        jobs = plan.kv_connector_metadata
        for key, chunk in self._chunks(jobs.store_jobs):
            chunk[:] = np.frombuffer(payload(key, chunk.size), chunk.dtype)
            self.stored.append(key)
        for key, chunk in self._chunks(jobs.load_jobs):
            assert np.array_equal(chunk, np.frombuffer(payload(key, chunk.size), chunk.dtype))
        workers = self.scheduler.vllm_config.parallel_config.world_size
        return KVConnectorOutput(
            finished_recving={job.req_id for job in jobs.load_jobs.values() if not job.sync},
            kv_connector_worker_meta=OffloadingWorkerMetadata(dict.fromkeys(jobs.store_jobs | jobs.load_jobs, workers)),
        )

    def _chunks(self, jobs: Iterable[int]) -> Iterator[tuple[bytes, np.ndarray]]:
        primary = self.manager.primary_tier
        statuses = self.connector._jobs if VLLM.is_before((0, 35)) else self.connector._job_statuses
        for job in jobs:
            for key in statuses[job].keys:
                yield key, np.asarray(primary.get_kv_memoryview())[primary._policy.get(key).chunk_id]


def model_config(folder: Path, **options: object) -> ModelConfig:
    defaults = {"skip_tokenizer_init": True, "dtype": "bfloat16", "max_model_len": 1024}
    return ModelConfig(str(folder), **defaults | options)


def write_model(folder: Path, weights: bytes = b"weights") -> Path:
    """A model whose file of weights is never loaded."""
    folder.mkdir(exist_ok=True)
    (folder / "pytorch_model.bin").write_bytes(weights)
    config = {"model_type": "llama", "architectures": ["EmptyForCausalLM"], "num_key_value_heads": 8}
    (folder / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 1 << 18}))
    ModelRegistry.register_model("EmptyForCausalLM", EmptyForCausalLM)
    # An engine that starts within a tick of the file system's clock takes the files for changed.
    time.sleep(0.02)
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("model"))


@pytest.fixture
def start(folder: Path, cluster: LocalCluster, namespace: Namespace) -> Iterator[Start]:
    def new_engine(core: dict[str, Any], cpu_chunks: int, connector: dict[str, object], **settings: object) -> Engine:
        return Engine(new_core(transfer=documented_config(cpu_chunks, settings, connector), **core))

    yield from starting(new_engine, folder, cluster, namespace)


def starting(new_engine: Start, folder: Path, cluster: LocalCluster, namespace: Namespace) -> Iterator[Start]:
    """Starts engines that share a namespace. `model` has options of the model, and `settings` are Quarry's."""
    with ExitStack() as cleanup:

        def start(
            own_cluster: LocalCluster | None = None,
            *,
            layers: Layers = FULL,
            cpu_chunks: int = 16,
            gpu_bytes: int = GPU_BYTES,
            model: dict[str, object] | None = None,
            connector: dict[str, object] | None = None,
            adjust: Adjust = lambda _: None,
            path: Path = folder,
            stages: Sequence[int] = (),
            is_in_process: bool = False,
            waits_for_files: bool = True,
            **settings: object,
        ) -> Engine:
            defaults = {"cluster": str((own_cluster or cluster).file), "budget": 30, "extra_wait": 60}
            if own_cluster is None:
                defaults["namespace"] = namespace.name
            core = {"model": model_config(path, **model or {}), "layers": layers, "adjust": adjust}
            core |= {"gpu_bytes": gpu_bytes, "stages": stages, "is_in_process": is_in_process}
            engine = new_engine(core, cpu_chunks, connector or {}, **defaults | settings)
            cleanup.callback(engine.close)
            if waits_for_files:
                engine.wait_for_files()
            return engine

        yield start


def prompt(number: int, blocks: int) -> list[int]:
    return [number, *range(blocks * BLOCK_TOKENS)]


def serve(engine: Engine, prompts: Sequence[list[int]]) -> list[int]:
    """Sends all prompts at once, and returns the cached blocks of each."""
    requests = [engine.add(it) for it in prompts]
    return [engine.finish(it) // BLOCK_TOKENS for it in requests]


def step_until_running(engine: Engine, request: str) -> int:
    eventually(lambda: engine.step() or request in engine.cached_tokens)
    return engine.cached_tokens[request] // BLOCK_TOKENS


def setting(section: str, name: str, value: object) -> Adjust:
    """Sets a value that vLLM would accept only with a GPU or from a model hub."""
    return lambda config: setattr(getattr(config, section), name, value)


def tensor_parallel(size: int, *, canonical: bool) -> dict[str, object]:
    def adjust(config: VllmConfig) -> None:
        config.parallel_config = ParallelConfig(tensor_parallel_size=size, distributed_executor_backend="mp")

    return {"adjust": adjust, "layers": [attention(heads=8 // size)] * 12, "connector": {"canonical_layout": canonical}}


def spy(engine: Engine, method: str) -> AbstractContextManager[Mock]:
    return patch.object(engine.tier.client, method, wraps=getattr(engine.tier.client, method))
