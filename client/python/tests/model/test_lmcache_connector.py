"""Quarry's connector for LMCache, driven by vLLM's scheduler. Stand-ins replace the workers and the LMCache server.

LMCache's connector needs vLLM 0.33, whose scheduler imports the packages of the long form. Run
`tools/test-engine --serve lmcache==0.5.7.post1 vllm==0.33.0`.
"""

import json
import os
import shlex
import time
import uuid
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

if not version("vllm").startswith("0.33."):
    pytest.skip("LMCache's connector needs vLLM 0.33", allow_module_level=True)

os.environ.update(VLLM_NO_USAGE_STATS="1", DO_NOT_TRACK="1", HF_HUB_OFFLINE="1", LMCACHE_TRACK_USAGE="false")

import torch
from lmcache.integration.vllm import lmcache_mp_connector
from pydantic import TypeAdapter
from vllm import ModelRegistry, SamplingParams
from vllm.config import CacheConfig, DeviceConfig, KVTransferConfig, ModelConfig, SchedulerConfig, VllmConfig
from vllm.lora.request import LoRARequest
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine.core import EngineCore, EngineCoreProc
from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from quarry_store._kv.identity.sharing import Evidence
from quarry_store._kv.lmcache.marks import VOID_SALT, is_shared, marked_server
from quarry_store._kv.vllm.keys import HOOKS
from support import code_blocks, eventually

BLOCK_TOKENS = 16
CHUNK_TOKENS = 32
BLOCKS = 64
# Four chunks, of which a step computes two, and the last token.
HIT = 4 * CHUNK_TOKENS
PROMPT = list(range(HIT + 1))
STEP_TOKENS = 2 * CHUNK_TOKENS

Chunks = dict[tuple[str, int], int]
"""The weights that computed each chunk of the prompt, by its salt and its first token."""
Start = Callable[..., "Engine"]


class SchedulerAdapter:
    """Stands in for LMCache's client and server. It counts the locks under each salt."""

    lmcache_tokens_per_chunk = CHUNK_TOKENS
    end_session = report_block_allocations = shutdown = Mock()

    def __init__(self, model_name: str, parallel_strategy: object, **_: object) -> None:
        self.model_name, self.parallel_strategy = model_name, parallel_strategy
        self.req_clients: dict[str, object] = {}
        self.chunks: Chunks = {}
        self.locked_tokens: Counter[str] = Counter()
        self.is_slow = False
        self._hits: dict[str, int] = {}

    def maybe_submit_lookup_request(self, request_id: str, cache_salt: str, start: int = 0, **_: object) -> bool:
        if request_id in self._hits:
            return False
        end = start
        while (cache_salt, end) in self.chunks:
            end += CHUNK_TOKENS
        self._hits[request_id] = end
        self.locked_tokens[cache_salt] += end - start
        return True

    def check_lookup_result(self, request_id: str) -> int | None:
        return None if self.is_slow else self._hits[request_id]

    def cleanup_lookup_result(self, request_id: str) -> None:
        self._hits.pop(request_id, None)

    def free_lookup_locks(self, start: int, end: int, cache_salt: str, **_: object) -> None:
        self.locked_tokens[cache_salt] -= min(end - start, self.locked_tokens[cache_salt])


class EmptyForCausalLM(torch.nn.Module):  # type: ignore[misc]
    """vLLM inspects the model's class. A built-in one would be imported in a slow subprocess."""

    def __init__(self, vllm_config: VllmConfig, prefix: str = "") -> None: ...
    def embed_input_ids(self, input_ids: torch.Tensor) -> None: ...
    def forward(self, input_ids: torch.Tensor, positions: torch.Tensor) -> None: ...
    def compute_logits(self, hidden_states: torch.Tensor) -> None: ...


def construct(self: EngineCore, config: VllmConfig, model: torch.nn.Module) -> None:
    """Stands in for the core's constructor. The connector finds the core by the name `self`."""
    worker = SimpleNamespace(vllm_config=config, get_model=lambda: model)
    self.vllm_config, self.model_executor = config, Mock(is_sleeping=False)
    self.model_executor.collective_rpc = lambda method, *_: [method(worker) if callable(method) else None]
    spec = FullAttentionSpec(block_size=BLOCK_TOKENS, num_kv_heads=8, head_size=128, dtype=torch.bfloat16)
    cache = KVCacheConfig(BLOCKS, [], [KVCacheGroupSpec(["layer"], spec)])
    cache.hash_block_size = cache.cache_hit_alignment_tokens = BLOCK_TOKENS
    self.scheduler = Scheduler(config, cache, StructuredOutputManager(config), BLOCK_TOKENS, BLOCK_TOKENS)


class Engine:
    """Its worker checks that each chunk that it loads is from its current weights."""

    def __init__(self, config: VllmConfig, chunks: Chunks, *, is_in_process: bool) -> None:
        self.model = torch.nn.Linear(1, 1, bias=False).requires_grad_(False)
        self.model.weight.zero_()
        self.core = object.__new__(EngineCore if is_in_process else EngineCoreProc)
        construct(self.core, config, self.model)
        self.scheduler = self.core.scheduler
        self.lmcache = self.scheduler.connector.scheduler_adapter
        self.lmcache.chunks = chunks
        self.loaded_tokens = 0

    def add(self, **fields: Any) -> None:
        hasher = kv_cache_utils.get_request_block_hasher(BLOCK_TOKENS, sha256)
        sampling = SamplingParams(max_tokens=1)
        self.core.add_request(Request(uuid.uuid4().hex, PROMPT, sampling, None, block_hasher=hasher, **fields))

    def step(self) -> bool:
        """Returns whether the engine is idle afterwards."""
        plan = self.scheduler.schedule()
        is_lazy = self.scheduler.connector.lazy_offload
        loaded = {it.request_id for it in plan.kv_connector_metadata.requests if self._transfer(it)}
        ended = KVConnectorOutput(finished_sending=None if is_lazy else plan.finished_req_ids, finished_recving=loaded)
        ids = list(plan.num_scheduled_tokens)
        tokens = [[0] if self.scheduler.requests[it].num_computed_tokens > HIT else [] for it in ids]
        positions = {it: index for index, it in enumerate(ids)}
        self.scheduler.update_from_output(plan, ModelRunnerOutput(ids, positions, tokens, kv_connector_output=ended))
        return not self.scheduler.requests

    def finish(self) -> int:
        """Returns the number of tokens from LMCache, and checks that no lock is left."""
        eventually(self.step)
        assert not any(self.lmcache.locked_tokens.values())
        loaded, self.loaded_tokens = self.loaded_tokens, 0
        return loaded

    def run(self, **fields: Any) -> int:
        self.add(**fields)
        return self.finish()

    def update(self, weights: int, *, resets: bool = True) -> None:
        self.core.collective_rpc("update_weights")
        self.model.weight.fill_(weights)
        if resets:
            assert self.core.reset_prefix_cache(reset_running_requests=True)

    def _transfer(self, transfer: Any) -> bool:
        """Returns whether it was a load."""
        weights, salt, op = int(self.model.weight), transfer.cache_salt, transfer.op
        keys = [(salt, start) for start in range(op.start, op.end, CHUNK_TOKENS)]
        if transfer.direction == "STORE":
            for key in keys:
                self.lmcache.chunks.setdefault(key, weights)
            return False
        assert {self.lmcache.chunks[key] for key in keys} == {weights}
        self.lmcache.free_lookup_locks(op.start, op.end, salt)
        self.loaded_tokens += op.end - op.start
        return True


def write_files(folder: Path, **files: str) -> str:
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / ".".join(name.rsplit("_", 1))).write_text(text)
    # An engine that starts within a tick of the file system's clock takes the files for changed.
    time.sleep(0.02)
    return str(folder)


def write_model(folder: Path, weights: str = "first") -> str:
    config = {"model_type": "llama", "dtype": "bfloat16", "architectures": ["EmptyForCausalLM"]}
    return write_files(folder, config_json=json.dumps(config), model_safetensors=weights)


def write_lora(folder: Path, weights: str, number: int = 1) -> LoRARequest:
    return LoRARequest("sql", number, write_files(folder, adapter_config_json="{}", adapter_model_safetensors=weights))


@pytest.fixture
def chunks() -> Chunks:
    return {}


@pytest.fixture
def start(tmp_path: Path, chunks: Chunks, monkeypatch: pytest.MonkeyPatch) -> Start:
    monkeypatch.setattr(lmcache_mp_connector, "LMCacheMPSchedulerAdapter", SchedulerAdapter)
    monkeypatch.setattr("quarry_store._kv.identity.model_files._SMALL_MODEL_SECONDS", 60)
    ModelRegistry.register_model("EmptyForCausalLM", EmptyForCausalLM)
    kv_cache_utils.init_none_hash(sha256)
    folder = write_model(tmp_path / "model")

    def start(path: str = folder, *, is_in_process: bool = False, **lmcache: object) -> Engine:
        text = shlex.split(code_blocks("docs/use/engines/lmcache.md", "sh")[1])[-1]
        transfer = TypeAdapter(KVTransferConfig).validate_json(text)
        transfer.kv_connector_extra_config |= {f"lmcache.mp.{name}": value for name, value in lmcache.items()}
        config = VllmConfig(
            model_config=ModelConfig(path, skip_tokenizer_init=True, dtype="bfloat16", max_model_len=512),
            device_config=DeviceConfig("cpu"),
            cache_config=CacheConfig(block_size=BLOCK_TOKENS),
            scheduler_config=SchedulerConfig(max_model_len=512, is_encoder_decoder=False, async_scheduling=False),
            kv_transfer_config=transfer,
        )
        config.cache_config.num_gpu_blocks = BLOCKS
        config.scheduler_config.max_num_batched_tokens = STEP_TOKENS
        return Engine(config, chunks, is_in_process=is_in_process)

    return start


def test_equal_weights_hit_from_any_folder_and_other_weights_miss(start: Start, tmp_path: Path, chunks: Chunks) -> None:
    first = start()
    assert first.run() == 0
    assert marked_server(first.lmcache.model_name) == 0
    assert all(is_shared(salt) for salt, _ in chunks)
    assert start(write_model(tmp_path / "copy")).run() == HIT
    assert start(write_model(tmp_path / "model", "second")).run() == 0


def test_a_cache_salt_and_the_files_of_a_lora_adapter_separate(start: Start, tmp_path: Path) -> None:
    requests = [{}, {"cache_salt": "a"}, {"cache_salt": "b"}, {"lora_request": write_lora(tmp_path / "lora", "first")}]
    first, second = start(), start()
    assert [first.run(**it) for it in requests] == [0] * 4
    assert [second.run(**it) for it in requests] == [HIT] * 4
    assert start().run(lora_request=write_lora(tmp_path / "lora", "second")) == 0


def test_replicas_share_after_equal_updates_only(start: Start) -> None:
    engines = [start() for _ in range(3)]
    assert engines[0].run() == 0
    for engine, weights in zip(engines, (1, 1, 2), strict=True):
        engine.update(weights)
    assert [it.run() for it in engines] == [0, HIT, 0]


def test_a_hit_from_before_an_update_is_unlocked_and_computed_anew(start: Start) -> None:
    assert start().run() == 0
    engine, replica = start(), start()
    engine.lmcache.is_slow = True
    engine.add()
    engine.step()
    assert sum(engine.lmcache.locked_tokens.values()) == HIT

    engine.update(1)
    engine.lmcache.is_slow = False
    assert engine.finish() == 0
    replica.update(1)
    assert replica.run() == HIT


def test_a_request_that_runs_across_an_update_stores_no_more(start: Start, chunks: Chunks) -> None:
    engine = start()
    engine.add()
    engine.step()
    engine.update(1, resets=False)
    engine.finish()
    assert list(chunks.values()) == [0, 0]
    assert start().run() == STEP_TOKENS

    # Its GPU still has KV of both weights.
    known = set(chunks)
    engine.run(cache_salt="other")
    assert {is_shared(salt) for salt, _ in chunks.keys() - known} == {False}


def test_a_request_that_an_update_preempts_starts_again_under_the_new_weights(start: Start) -> None:
    engine, replica = start(), start()
    engine.add()
    engine.step()
    engine.update(1)
    assert engine.finish() == 0
    replica.update(1)
    assert (replica.run(), start().run()) == (HIT, STEP_TOKENS)


def test_a_lazy_offload_from_before_an_update_is_void(start: Start, chunks: Chunks) -> None:
    engine = start(lazy_offload=True, lazy_offload_policy="FIFO", lazy_offload_threshold=1)
    engine.run()
    engine.update(1, resets=False)
    engine.add(cache_salt="other")
    engine.step()
    assert {salt for salt, _ in chunks} == {VOID_SALT}


def test_a_prefix_from_before_the_weights_were_identified_is_shared_afterwards(
    start: Start, chunks: Chunks, monkeypatch: pytest.MonkeyPatch
) -> None:
    files: Future[Evidence] = Future()
    monkeypatch.setattr("quarry_store._kv.vllm.keys.examine_files", lambda _: files)
    engine = start()
    engine.add()
    engine.step()
    files.set_result(Evidence("files:1"))
    engine.finish()
    assert [is_shared(salt) for salt, _ in chunks] == [False, False]

    assert engine.run() == 0
    assert start().run() == HIT


def test_an_eager_lookup_waits_for_the_sum_of_the_tensors(start: Start) -> None:
    assert start().run() == 0
    assert start(is_in_process=True, eager_prefetch=True).run() == HIT


def test_a_request_with_embeddings_neither_loads_nor_stores(start: Start, chunks: Chunks) -> None:
    chunks[VOID_SALT, 0] = 0
    assert start().run(prompt_embeds=torch.zeros(len(PROMPT), 1)) == 0
    assert len(chunks) == 1


def test_an_engine_whose_hook_has_failed_neither_loads_nor_stores(
    start: Start, chunks: Chunks, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert start().run() == 0
    monkeypatch.setattr(HOOKS, "failure", "a bug")
    assert start().run() == 0
    assert len(chunks) == 4
