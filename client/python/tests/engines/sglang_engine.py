"""One rank of SGLang without a model: its radix cache, cache controller and pools, with the guide's backend."""

import argparse
import atexit
import json
import os
import shlex
import sysconfig
import time
import uuid
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle, MatchPrefixParams
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.hybrid_cache.hybrid_pool_assembler import build_hicache_draft_sidecars
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.mem_cache.utils import get_storage_hash_str
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.runtime_context import SpawnRanks, get_context, get_serving, publish, reset_context
from sglang.srt.server_args import ServerArgs

from quarry_store import LocalCluster, Namespace
from quarry_store._kv.sglang.compat import buffers_of
from sglang_models import WINDOW_PAGES, cache_parameters, device_pool
from support import code_blocks, eventually, payload

CONFIG = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "dtype": "bfloat16"}

Pages = dict[str, list[bytes]]
"""The bytes of some pages, by the name of their pool."""


class _Worker:
    """The parts of SGLang's model worker and its runner that the backend reads. A draft has no allocator here."""

    def __init__(self, weights: int, allocator: object, kv_dtype: torch.dtype) -> None:
        self.model_runner = self
        self.model = torch.nn.ParameterList([torch.full((4,), float(weights))]).requires_grad_(False)
        self.token_to_kv_pool_allocator = allocator
        self.kv_cache_dtype = kv_dtype
        self.is_draft_worker = allocator is None
        unused = ["model_config", "custom_weight_loaders", "update_model_fields", "recapture_cuda_graph"]
        place = {"tp_rank": 0, "device": "cpu", "gpu_id": 0, **dict.fromkeys(unused)}
        self.updater = WeightUpdater(get_model=lambda: self.model, get_model_runner=lambda: self, **place)

    def weight_update_runners(self) -> list[tuple[str, "_Worker"]]:
        return [("draft" if self.is_draft_worker else "target", self)]

    @contextmanager
    def updating(self) -> Iterator[torch.Tensor]:
        """Runs an update session, and yields the model's tensor."""
        # The search for quantised layers imports all of SGLang's layers, and their packages.
        with patch("sglang.srt.model_loader.loader._modules_with_quant_method", return_value=[]):
            self.updater.begin_weight_update()
            yield self.model[0]
            self.updater.end_weight_update(run_post_load=False)


class Engine:
    """It serves one prompt, and stands in for the scheduler. Its model is one tensor with the value `weights`."""

    def __init__(
        self,
        arguments: ServerArgs,
        model: str = "mha",
        rank: int = 0,
        pages: int = 6,
        draft: str | None = None,
        weights: int = 0,
        draft_weights: int | None = None,
        **shape: Any,
    ) -> None:
        reset_context()
        publish(arguments, role="scheduler", ranks=SpawnRanks(world_rank=rank))
        self.page_size = arguments.page_size
        self.tokens = array("q", range(pages * self.page_size))
        self.keys = get_storage_hash_str(RadixKey(self.tokens), page_size=self.page_size)
        parameters = cache_parameters(model, len(self.tokens), **shape)
        self.tp_worker = _Worker(weights, parameters.token_to_kv_pool_allocator, shape.get("dtype", torch.bfloat16))
        self.draft_worker = None if draft_weights is None else _Worker(draft_weights, None, torch.bfloat16)
        self.weight_updater = SimpleNamespace(_session=None, offload_tags=set())
        self.is_initializing = True
        self.cache = UnifiedRadixCache(parameters)
        self.cache.init_hicache(arguments, parameters)
        self.is_initializing = False
        atexit.unregister(self.cache.shutdown)
        self.controller = self.cache.cache_controller
        self.pool = self.controller.storage_host_pool
        self.storage = self.controller.storage_backend
        if draft:
            self._add_draft(draft)
        self.pools = {str(entry.name): entry.host_pool for entry in self.controller.mem_pool_host.entries}
        self.settle()

    def settle(self) -> None:
        """Runs steps until the evidence of the weights has arrived."""

        def step() -> bool:
            self.cache.check_hicache_events()
            return self.storage is None or self.storage._keys._server.is_settled

        eventually(step)

    def attach(self, extra_config: str) -> None:
        is_attached, message = self.cache.attach_storage_backend(
            "dynamic", extra_config, get_serving().served_model_name
        )
        assert is_attached, message
        self.storage = self.controller.storage_backend

    def detach(self) -> None:
        self._end_threads(self.cache.detach_storage_backend)

    def store(self, pages: slice = slice(None)) -> list[bytes]:
        """Backs up random pages of the KV pool and returns those that were stored."""
        return self.store_pools(pages)["kv"]

    def store_pools(self, pages: slice = slice(None), without: str | None = None) -> Pages:
        """Backs up a node of the radix tree, with the window or the state at its end."""
        slots, keys, transfers = self.new_node(pages)
        transfers = [transfer for transfer in transfers if transfer.name != without]
        self.controller.write_storage(slots, self.tokens, keys, extra_pools=transfers or None)
        stored = self.controller.ack_backup_queue.get(timeout=60).completed_tokens
        return self._read_pools(slots[:stored], transfers)

    def new_node(self, pages: slice) -> tuple[torch.Tensor, list[str], list[PoolTransfer]]:
        """Allocates random pages in all pools. Their order in each pool is reversed."""
        for pool in self.pools.values():
            for buffer in buffers_of(pool) if pool.size_per_token else ():
                if buffer.nbytes:
                    noise = torch.frombuffer(bytearray(payload(uuid.uuid4(), buffer.nbytes)), dtype=torch.uint8)
                    buffer.view(torch.uint8).view(-1).copy_(noise)
        keys = self.keys[pages]
        transfers = [
            PoolTransfer(name, self._allocate(name, len(tail)), keys=tail, hit_policy=PoolHitPolicy.TRAILING_PAGES)
            for name, tail in [(PoolName.SWA, keys[-WINDOW_PAGES:]), (PoolName.MAMBA, keys[-1:])]
            if name in self.pools
        ]
        transfers += [
            PoolTransfer(spec.pool_name, hit_policy=spec.hit_policy, indices_from_pool=spec.indices_from_pool)
            for spec in self.cache.sidecar_pool_specs
        ]
        return self._allocate("kv", len(keys)), keys, transfers

    def lookup(self, **options: str) -> int:
        """Starts a request and returns the number of pages found. The load waits for `load`."""
        self.request = CacheRequestHandle(uuid.uuid4().hex, 0)
        root = self.cache.match_prefix(MatchPrefixParams(key=RadixKey(array("q")))).last_host_node
        self.cache.prefetch_from_storage(self.request, root, self.tokens, **options)
        self.operation = eventually(lambda: self.controller.prefetch_hit_queue.queue)[0]
        return self.operation.storage_hit_count // self.page_size

    def load(self) -> list[bytes]:
        """Ends the request's prefetch and returns the KV pages that the radix cache accepted."""
        return self.load_pools().get("kv", [])

    def load_pools(self) -> Pages:
        def step() -> bool:
            self.cache.check_hicache_events()
            self.cache.storage_prefetch_retries.pop_ready([], 0, 0)
            return self.cache.check_prefetch_progress(self.request)

        eventually(step)
        length = self.cache.match_prefix(MatchPrefixParams(key=RadixKey(self.tokens))).host_hit_length
        if not length:
            return {}
        return self._read_pools(self.operation.host_indices[:length], self.operation.pool_transfers or [])

    def update(self, version: str | None = None, weights: int | None = None) -> None:
        with self.tp_worker.updating() as tensor:
            if weights is not None:
                tensor.fill_(weights)
            if version:
                get_context().override("scheduler.weight_version", weight_version=version)

    def stop(self) -> None:
        if self.controller.enable_storage:
            self._end_threads(self.controller.detach_storage_backend)

    def _end_threads(self, detach: Callable[[], object]) -> None:
        """One of the controller's threads would notice the stop only after a second, so this keeps waking it."""
        queue = self.controller.prefetch_sync_queue
        with ThreadPoolExecutor() as threads:
            stopping = threads.submit(detach)
            while wait([stopping], timeout=0.01).not_done:
                queue.put(None)
        stopping.result()

    def read(self, slots: torch.Tensor, name: str = "kv") -> list[bytes]:
        """Copies pages by indexing, independently of the addresses that the backend uses."""
        pool = self.pools[name]

        def parts(start: int) -> list[torch.Tensor]:
            if hasattr(pool, "k_scale_host"):
                scales = [buffer[start // pool.page_size] for buffer in (pool.k_scale_host, pool.v_scale_host)]
                return [pool.kv_buffer[:, start : start + pool.page_size], *scales]
            if isinstance(getattr(pool, "kv_buffer", None), tuple):
                return [buffer[start : start + pool.page_size] for buffer in pool.kv_buffer]
            return [pool.get_data_page(start)]

        return [
            b"".join(part.flatten().view(torch.uint8).numpy().tobytes() for part in parts(start))
            for start in slots[:: pool.page_size].tolist()
        ]

    def _read_pools(self, kv_slots: torch.Tensor, transfers: list[PoolTransfer]) -> Pages:
        slots = {str(it.name): kv_slots if it.indices_from_pool == PoolName.KV else it.host_indices for it in transfers}
        return {name: self.read(it, name) for name, it in {"kv": kv_slots, **slots}.items()}

    def _allocate(self, name: str, pages: int) -> torch.Tensor:
        pool = self.pools[name]
        return pool.alloc(pages * pool.page_size).view(pages, -1).flip(0).flatten()

    def _add_draft(self, model: str) -> None:
        pools = (device_pool(model, len(self.tokens), layer_num=1),)
        try:
            specs, entries = build_hicache_draft_sidecars(draft_device_pools=pools, tree_cache=self.cache)
            for spec, entry in zip(specs, entries, strict=True):
                self.cache.register_sidecar_pool(spec, entry)
        except Exception:
            self.controller.detach_storage_backend()
            raise


Start = Callable[..., Engine]


def documented_arguments(flags: str, extra: dict[str, Any], settings: dict[str, Any], folder: Path) -> ServerArgs:
    words = shlex.split(code_blocks("docs/use/engines/sglang.md", "sh")[0].replace("\\\n", ""))
    parser = argparse.ArgumentParser()
    ServerArgs.add_cli_args(parser)
    # For the path `dummy`, SGLang skips the checks that need a GPU, but also reads no configuration.
    local = "--model-path dummy --device cpu --hicache-ratio 4 --hicache-storage-prefetch-policy wait_complete"
    parsed = parser.parse_args([*words[3:], *local.split(), *shlex.split(flags)])
    config = json.loads(parsed.hicache_storage_backend_extra_config)
    config["quarry"].update(settings)
    parsed.hicache_storage_backend_extra_config = json.dumps({**config, **extra})
    arguments = ServerArgs.from_cli_args(parsed)
    arguments._model_config = ModelConfig.from_server_args(arguments, model_path=str(folder))
    return arguments


def starter(
    cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, folder: Path
) -> Iterator[Start]:
    """The body of a fixture. Its engines share the namespace, and stop when the test ends."""
    # Pinning host memory needs a GPU.
    monkeypatch.setattr("sglang.srt.mem_cache.pool_host.common._cuda_host_register", lambda *_, **__: None)
    # By default, SGLang allocates no host pool unless 10 GiB stay free.
    monkeypatch.setattr("sglang.srt.mem_cache.pool_host.base.HICACHE_HOST_MEMORY_RESERVE_BYTES", 0)
    # SGLang compiles its page hash with this environment's ninja.
    monkeypatch.setenv("PATH", sysconfig.get_path("scripts"), prepend=os.pathsep)
    defaults = {"cluster": str(cluster.file), "namespace": namespace.name, "budget": 30, "lock_ttl": 300}
    engines = []

    def start(
        flags: str = "",
        extra: dict[str, Any] | None = None,
        settings: dict[str, Any] | None = None,
        config: dict[str, Any] | None = None,
        launched_ago: float = -0.1,
        **options: Any,
    ) -> Engine:
        # By default, even a file of the present tick is older than the launch.
        monkeypatch.setenv("SGLANG_RUN_ID", f"sglang-run-{time.time() - launched_ago}-1")
        # SGLang caches a configuration by its path.
        (model := folder / uuid.uuid4().hex).mkdir()
        (model / "config.json").write_text(json.dumps(CONFIG | (config or {})))
        engine = Engine(documented_arguments(flags, extra or {}, defaults | (settings or {}), model), **options)
        engines.append(engine)
        return engine

    yield start
    for engine in engines:
        engine.stop()
    reset_context()
