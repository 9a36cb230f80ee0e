"""The HiCache backend, driven by SGLang's radix cache, cache controller and host pools."""

import argparse
import atexit
import json
import os
import shlex
import sysconfig
import threading
import uuid
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", DO_NOT_TRACK="1", VLLM_NO_USAGE_STATS="1")

import pytest
import torch
from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator
from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle, MatchPrefixParams
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.kv.plan import TREE_TOKEN, TreeSlot
from sglang.srt.mem_cache.memory_pool import DSATokenToKVPool, MHATokenToKVPool, MLATokenToKVPool, ReqToTokenPool
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.mem_cache.utils import get_storage_hash_str
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.runtime_context import SpawnRanks, get_context, publish, reset_context
from sglang.srt.server_args import ServerArgs

from quarry_store import LocalCluster, Namespace
from quarry_store.blocks import BlockClient
from quarry_store.errors import ConfigurationError
from quarry_store.sglang import QuarryStorage
from support import code_blocks, damage, eventually, frozen, nodes, payload

PAGE = 64
LATENT = {"kv_lora_rank": 512, "qk_rope_head_dim": 64}
MODELS = {
    "mha": (MHATokenToKVPool, {"head_num": 8, "head_dim": 128}),
    "narrow": (MHATokenToKVPool, {"head_num": 1, "head_dim": 16}),
    "asymmetric": (MHATokenToKVPool, {"head_num": 4, "head_dim": 192, "v_head_dim": 128}),
    "mla": (MLATokenToKVPool, LATENT),
    "sparse": (DSATokenToKVPool, {**LATENT, "index_head_dim": 128, "kv_cache_dim": 576}),
}


def documented_arguments(flags: str, extra: dict[str, Any], settings: dict[str, Any]) -> ServerArgs:
    words = shlex.split(code_blocks("docs/use/engines/sglang.md", "sh")[0].replace("\\\n", ""))
    parser = argparse.ArgumentParser()
    ServerArgs.add_cli_args(parser)
    # SGLang reads no model files for the path `dummy`.
    local = "--model-path dummy --device cpu --hicache-ratio 4 --hicache-storage-prefetch-policy wait_complete"
    parsed = parser.parse_args([*words[3:], *local.split(), *flags.split()])
    config = json.loads(parsed.hicache_storage_backend_extra_config)
    config["quarry"].update(settings)
    parsed.hicache_storage_backend_extra_config = json.dumps({**config, **extra})
    return ServerArgs.from_cli_args(parsed)


class Engine:
    """The cache of one rank. It serves one prompt, and its methods stand in for the scheduler."""

    def __init__(
        self,
        arguments: ServerArgs,
        model: str = "mha",
        rank: int = 0,
        dtype: torch.dtype = torch.bfloat16,
        pages: int = 6,
    ) -> None:
        publish(arguments, role="scheduler", ranks=SpawnRanks(world_rank=rank))
        self.tokens = array("q", range(pages * PAGE))
        self.keys = get_storage_hash_str(RadixKey(self.tokens), page_size=PAGE)
        pool_type, shape = MODELS[model]
        common = {"size": len(self.tokens), "page_size": PAGE, "dtype": dtype, "device": "cpu"}
        device_pool = pool_type(layer_num=4, enable_memory_saver=False, **common, **shape)
        parameters = CacheInitParams(
            disable=False,
            req_to_token_pool=ReqToTokenPool(1, len(self.tokens), "cpu", False),
            token_to_kv_pool_allocator=PagedTokenToKVPoolAllocator(kvcache=device_pool, need_sort=False, **common),
            page_size=arguments.page_size,
            tree_slots=(TreeSlot(component="FULL", family=TREE_TOKEN),),
        )
        self.cache = UnifiedRadixCache(parameters)
        self.cache.init_hicache(arguments, parameters)
        atexit.unregister(self.cache.shutdown)
        self.controller = self.cache.cache_controller
        self.pool = self.controller.storage_host_pool
        self.storage = self.controller.storage_backend

    def store(self, pages: slice = slice(None)) -> list[bytes]:
        """Backs up random pages and returns those that were stored. Their order in the pool is reversed."""
        for buffer in self.pool.get_hybrid_pool_buffer():
            noise = torch.frombuffer(bytearray(payload(uuid.uuid4(), buffer.nbytes)), dtype=torch.uint8)
            buffer.view(torch.uint8).view(-1).copy_(noise)
        keys = self.keys[pages]
        indices = self.pool.alloc(len(keys) * PAGE).view(-1, PAGE).flip(0).flatten()
        self.controller.write_storage(indices, self.tokens, keys)
        return self.read(indices[: self.controller.ack_backup_queue.get(timeout=60).completed_tokens])

    def lookup(self, **options: str) -> int:
        """Starts a request and returns the number of pages found. The load waits for `load`."""
        self.request = CacheRequestHandle(uuid.uuid4().hex, 0)
        root = self.cache.match_prefix(MatchPrefixParams(key=RadixKey(array("q")))).last_host_node
        self.cache.prefetch_from_storage(self.request, root, self.tokens, **options)
        self.operation = eventually(lambda: self.controller.prefetch_hit_queue.queue)[0]
        return self.operation.storage_hit_count // PAGE

    def load(self) -> list[bytes]:
        """Ends the request's prefetch and returns the pages that the radix cache accepted."""

        def step() -> bool:
            self.cache.check_hicache_events()
            return self.cache.check_prefetch_progress(self.request)

        eventually(step)
        length = self.cache.match_prefix(MatchPrefixParams(key=RadixKey(self.tokens))).host_hit_length
        return self.read(self.operation.host_indices[:length]) if length else []

    def update(self, version: str | None = None) -> None:
        """Runs an update session on a model without layers."""
        runner = Mock(token_to_kv_pool_allocator=self.cache.token_to_kv_pool_allocator)
        unused = ["model_config", "custom_weight_loaders", "update_model_fields", "recapture_cuda_graph"]
        place = {"tp_rank": 0, "device": "cpu", "gpu_id": 0, **dict.fromkeys(unused)}
        updater = WeightUpdater(get_model=torch.nn.Module, get_model_runner=lambda: runner, **place)
        # The search for quantised layers imports all of SGLang's layers, and their packages.
        with patch("sglang.srt.model_loader.loader._modules_with_quant_method", return_value=[]):
            updater.begin_weight_update()
            if version:
                get_context().override("scheduler.weight_version", weight_version=version)
            updater.end_weight_update(run_post_load=False)

    def read(self, indices: torch.Tensor) -> list[bytes]:
        """Copies pages by indexing, independently of the addresses that the backend uses."""

        def page(start: int) -> torch.Tensor:
            if isinstance(self.pool.kv_buffer, tuple):
                return torch.cat([buffer[start : start + PAGE].flatten() for buffer in self.pool.kv_buffer])
            return self.pool.get_data_page(start)

        return [page(start).view(torch.uint8).numpy().tobytes() for start in indices[::PAGE].tolist()]


Start = Callable[..., Engine]


@pytest.fixture
def start(cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    # Pinning host memory needs a GPU.
    monkeypatch.setattr("sglang.srt.mem_cache.pool_host.common._cuda_host_register", lambda *_: None)
    # SGLang compiles its page hash with this environment's ninja.
    monkeypatch.setenv("PATH", sysconfig.get_path("scripts"), prepend=os.pathsep)
    defaults = {"cluster": str(cluster.file), "namespace": namespace.name, "budget": 30, "lock_ttl": 300}
    engines = []

    def start(
        flags: str = "", extra: dict[str, Any] | None = None, settings: dict[str, Any] | None = None, **options: Any
    ) -> Engine:
        engine = Engine(documented_arguments(flags, extra or {}, defaults | (settings or {})), **options)
        engines.append(engine)
        return engine

    yield start
    # Each controller takes up to a second to stop.
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda engine: engine.controller.detach_storage_backend(), engines))
    reset_context()


@pytest.mark.parametrize(
    ("model", "layout"),
    [
        *((model, layout) for model in ("mha", "mla") for layout in ("page_first", "page_first_direct", "layer_first")),
        ("mha", "page_head"),
        ("asymmetric", "page_first"),
    ],
)
def test_a_second_instance_loads_the_pages_of_the_first(start: Start, model: str, layout: str) -> None:
    writer, reader = (start(f"--hicache-mem-layout {layout}", model=model) for _ in range(2))
    assert reader.pool.layout == layout
    pages = writer.store()
    assert reader.lookup() == len(pages) == 6
    assert reader.load() == pages
    assert reader.storage.client.locked == 0


def test_a_hit_of_several_batches_is_not_shortened(start: Start) -> None:
    pages = start(model="narrow", pages=300).store()
    reader = start(model="narrow", pages=300)
    assert reader.lookup() == len(pages) == 300
    assert reader.load() == pages
    assert reader.storage.client.locked == 0


def test_a_hit_survives_the_deletion_of_all_keys(start: Start, namespace: Namespace) -> None:
    pages, reader = start().store(), start()
    assert reader.lookup() == 6
    assert any(namespace.delete_many(namespace.list()))
    assert reader.load() == pages


def test_pages_after_a_gap_are_neither_reported_nor_locked(start: Start) -> None:
    writer, reader = start(), start()
    pages = writer.store(slice(0, 4))
    writer.store(slice(5, 6))
    assert [reader.storage.exists(key) for key in reader.keys[4:]] == [False, True]
    assert reader.lookup() == reader.storage.client.locked == 4
    assert reader.load() == pages


def test_the_locks_of_a_hit_that_sglang_ignores_expire(start: Start) -> None:
    start().store(slice(0, 2))
    reader = start(settings={"lock_ttl": 1})
    assert reader.lookup() == 2
    assert reader.load() == []
    eventually(lambda: reader.storage.client.locked == 0)


def test_a_prefetch_ends_before_an_altered_page(start: Start, own_cluster: LocalCluster) -> None:
    settings = {"cluster": str(own_cluster.file), "namespace": "single"}
    pages, reader = start(settings=settings).store(), start(settings=settings)
    damage(nodes(own_cluster, "data"), pages[4][1000:1032])
    assert reader.lookup() == 6
    assert reader.load() == pages[:4]
    assert reader.storage.client.locked == 0


def test_a_stalled_cluster_causes_misses_until_it_recovers(
    start: Start, own_cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    settings = {"cluster": str(own_cluster.file), "namespace": "kv"}
    pages, reader = start(settings=settings).store(), start(settings={**settings, "budget": 1})
    eventually(lambda: reader.lookup() == 6 or reader.load())
    with frozen(nodes(own_cluster)):
        assert reader.load() == []
        assert reader.storage.client.locked == 0
        assert reader.lookup() == 0
        assert reader.load() == []
        assert reader.store() == []
    indices = reader.pool.alloc(6 * PAGE)
    eventually(lambda: all(reader.storage.batch_get_v1(reader.keys, indices)))
    assert reader.read(indices) == pages
    # SGLang catches and logs the exceptions of a backend.
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"flags": "--served-model-name other"}),
        ({}, {"flags": "--revision other"}),
        ({}, {"flags": "--weight-version 2"}),
        ({}, {"flags": "--quantization fp8"}),
        ({}, {"flags": "--load-format dummy"}),
        ({}, {"flags": "--modelopt-quant fp8"}),
        ({}, {"flags": "--hicache-mem-layout page_head"}),
        ({}, {"flags": "--tp-size 2"}),
        ({"dtype": torch.float8_e5m2}, {"dtype": torch.float8_e4m3fn}),
        ({"flags": "--tp-size 2"}, {"flags": "--tp-size 2", "rank": 1}),
        ({"flags": "--pp-size 2"}, {"flags": "--pp-size 2", "rank": 1}),
    ],
    ids=str,
)
def test_instances_whose_bytes_differ_share_no_pages(
    start: Start, first: dict[str, Any], second: dict[str, Any]
) -> None:
    assert start(model="narrow", **first).store()
    assert start(model="narrow", **second).lookup() == 0


def test_a_request_with_a_cache_salt_misses_unsalted_pages(start: Start) -> None:
    assert start().store()
    assert start().lookup(cache_salt="tenant") == 0


def test_every_mla_rank_loads_the_pages_of_rank_zero(start: Start) -> None:
    pages, reader = start("--tp-size 2", model="mla").store(), start("--tp-size 4", model="mla", rank=3)
    assert reader.lookup() == 6
    assert reader.load() == pages


def test_decode_context_parallelism_is_refused_by_sglang_and_by_the_backend(start: Start) -> None:
    engine = start("--tp-size 2", model="mla")
    backend = QuarryStorage(replace(engine.controller.storage_config, dcp_size=2, logical_page_size=2 * PAGE))
    with pytest.raises(ConfigurationError, match="--dcp-size"):
        backend.register_mem_pool_host(engine.pool)
    with pytest.raises(NotImplementedError, match="DCP"):
        start("--tp-size 2 --dcp-size 2", model="mla")


def test_the_keys_of_versioned_weights_never_change(start: Start, cluster: LocalCluster, namespace: Namespace) -> None:
    engine = start(model="narrow")
    assert engine.store()
    prefix = (
        '{"engine": "sglang", "model": ["dtype_bfloat16", "dummy", "{}"], "weights": [null, "1"], '
        '"precision": ["auto", null, null], "draft": [null, null], '
        '"page": ["MHATokenToKVPoolHost", "page_first", 64, 256], "layers": [0, 4], '
        '"tp": [0, 1], "pp": [0, 1], "cp": [0, 1]}'
    )
    with BlockClient(cluster.file, namespace.name, budget=30) as blocks:
        assert all(blocks.lookup(prefix + key for key in engine.keys).wait().ok)


def test_keys_follow_an_update_and_a_queued_store_keeps_its_version(start: Start) -> None:
    writer, is_updated = start(model="narrow"), threading.Event()
    store = writer.controller.page_set_func
    writer.controller.page_set_func = lambda *arguments: is_updated.wait(60) and store(*arguments)
    writer.controller.write_storage(writer.pool.alloc(4 * PAGE), writer.tokens, writer.keys[:4])
    writer.update("2")
    is_updated.set()
    assert writer.controller.ack_backup_queue.get(timeout=60).completed_tokens == 4 * PAGE
    # Until the flush, SGLang may store KV of either version.
    assert writer.store()
    writer.cache.reset()
    assert writer.store(slice(0, 5))
    assert [start(f"--weight-version {version}", model="narrow").lookup() for version in "12"] == [4, 5]


def test_an_update_of_an_empty_cache_needs_no_flush(start: Start) -> None:
    writer = start(model="narrow")
    writer.update("2")
    assert writer.store()
    assert start("--weight-version 2", model="narrow").lookup() == 6


def test_an_update_without_a_version_ends_sharing_with_a_warning(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    assert start(model="narrow").store(slice(0, 4))
    engine = start(model="narrow")
    engine.update()
    assert engine.lookup() == 0
    assert engine.store()
    assert caplog.text.count("their version is still '1'") == 1
    get_context().override("scheduler.weight_version", weight_version="2")
    assert engine.store(slice(0, 5))
    assert [start(f"--weight-version {version}", model="narrow").lookup() for version in "12"] == [4, 5]


def test_weights_without_a_version_are_told_apart_by_their_files_or_cause_a_warning(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def engine(weights: bytes) -> Engine:
        Path("dummy/model.safetensors").write_bytes(weights)
        return start("--weight-version default", model="narrow")

    monkeypatch.chdir(tmp_path)
    start("--weight-version default", model="narrow")
    Path("dummy").mkdir()
    assert engine(b"first").store()
    assert [engine(weights).lookup() for weights in (b"other", b"first")] == [0, 6]
    assert caplog.text.count("only by its name") == 1


def test_a_request_to_clear_the_storage_deletes_the_pages_of_this_model_on_all_ranks(start: Start) -> None:
    def rank_one(flags: str) -> Engine:
        return start(f"--tp-size 2 {flags}", model="narrow", rank=1)

    models = ["", "--served-model-name other", "--weight-version 2"]
    assert all(rank_one(flags).store() for flags in models)
    assert start("--tp-size 2", model="narrow").cache.clear_storage_backend() is True
    assert [rank_one(flags).lookup() for flags in models] == [0, 6, 6]


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"extra": {"interface_v1": 0}}, "interface_v1"),
        ({"extra": {"namespace": "kv"}}, 'under "quarry"'),
        ({"settings": {"bugdet": 1}}, "bugdet"),
        ({"extra": {"tp_lcm_size": 2}, "flags": "--hicache-mem-layout page_head"}, "tp_lcm_size"),
        ({"model": "sparse"}, r"second host pool \(indexer\)"),
    ],
)
def test_an_unsupported_configuration_is_refused_at_start(start: Start, options: dict[str, Any], cause: str) -> None:
    with pytest.raises(ConfigurationError, match=cause):
        start(**options)
