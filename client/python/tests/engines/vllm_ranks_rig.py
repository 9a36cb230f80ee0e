"""vLLM's scheduler and the worker's side of its connectors drive `QuarryConnector`. Only the device is replaced.

Each rank has a real KV cache in host memory. Its forward pass stamps each block by its tokens, layer and head, and
checks the stamps of every hit. As on a GPU, a copy happens some time after its submission.
"""

import copy
import ctypes
import pickle
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

from vllm_rig import BLOCK_TOKENS, CHUNK_BYTES, CHUNK_TOKENS, Adjust, Engine, Layers, Start

# isort: split
import numpy as np
import pytest
import torch
from vllm.config import KVTransferConfig, ModelConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.plugins import load_general_plugins
from vllm.v1.kv_cache_interface import MLAAttentionSpec
from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine, CopyStream
from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker.utils import allocate_kv_cache

from quarry_store import LocalCluster, Namespace
from quarry_store.vllm_connector import QuarryConnector
from support import eventually
from vllm_rig import first_config, new_core, starting

# While a load is running, vLLM also polls during a step, but only ranks with processes of their own, and no pipeline.
POLL_SECONDS = 0.002


class Device(DeviceRuntime, CopyEngine):
    """Copies end in their order, with the forward pass that runs `lag` steps after their submission."""

    def __init__(self, lag: int) -> None:
        self._lag = lag
        self._step = 0
        self._pending: deque[tuple[int, Stream]] = deque()

    def create_copy_engine(self, **_: object) -> CopyEngine:
        return self

    def new_stream(self) -> CopyStream:
        return Stream(self)

    def new_batch(self, num_ops: int) -> CopyBatch:
        return CopyBatch(np.empty(num_ops, np.uint64), np.empty(num_ops, np.uint64), np.empty(num_ops, np.int64))

    def enqueue(self, stream: "Stream") -> None:
        self._pending.append((self._step + self._lag, stream))

    def run_until(self, stream: "Stream") -> None:
        """The next forward pass waits for these copies on the device. The host sees their end no sooner for that."""
        for _, it in self._pending:
            it.run()
            if it is stream:
                return

    def end_step(self) -> None:
        while self._pending and self._pending[0][0] <= self._step:
            self._pending.popleft()[1].synchronize()
        self._step += 1


class Stream(CopyStream):
    def __init__(self, device: Device) -> None:
        self._device = device
        self._ops: list[tuple[np.ndarray, ...]] = []
        self._is_done = True

    def submit(self, batch: CopyBatch, num_ops: int) -> None:
        self._ops, self._is_done = [(batch.src_ptrs[:num_ops], batch.dst_ptrs[:num_ops], batch.sizes[:num_ops])], False
        self._device.enqueue(self)

    def run(self) -> None:
        for sources, targets, sizes in self._ops:
            for size in np.unique(sizes).tolist():
                (source, reads), (target, writes) = (_windows(it[sizes == size], size) for it in (sources, targets))
                target[writes] = source[reads]
        self._ops = []

    def done(self) -> bool:
        return self._is_done

    def make_compute_wait(self) -> None:
        self._device.run_until(self)

    def synchronize(self) -> None:
        self.run()
        self._is_done = True

    def wait_for_compute(self) -> None: ...
    def wait_for(self, previous: CopyStream) -> None: ...
    def abort(self) -> None: ...
    def elapsed_seconds(self) -> None: ...


def _windows(addresses: np.ndarray, size: int) -> tuple[np.ndarray, np.ndarray]:
    """An array of the `size` bytes at every address in a span, and the indexes of `addresses` in it."""
    first, last = int(addresses.min()), int(addresses.max())
    memory = (ctypes.c_char * (last - first + size)).from_address(first)
    return np.ndarray(last - first + 1, f"V{size}", memory, strides=1), addresses.astype(np.int64) - first


class Rank:
    """Makes the calls of vLLM's model runner. `config` is this rank's own."""

    def __init__(self, config: VllmConfig, cache: Any, lag: int) -> None:
        self.device = Device(lag)
        layout = config.cache_config.get_resolved_kv_cache_layout()
        # Pages that no test touches cost nothing.
        tensors = allocate_kv_cache(cache, "cpu", layout, allocate=lambda size: torch.empty(size, dtype=torch.int8))
        self.connector = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache)
        with patch("quarry_store._kv.vllm.connector.pool.get_device_runtime", lambda: self.device):
            self.connector.register_kv_caches(tensors)
        self.worker = quarry_of(self.connector).connector_worker.worker

        ranks = config.parallel_config.tensor_parallel_size
        first_head = config.parallel_config.rank % ranks * config.model_config.get_total_num_kv_heads() // ranks
        self._layers: list[tuple[int, np.ndarray, np.ndarray]] = []
        for group_index, group in enumerate(cache.kv_cache_groups):
            for name, spec in group.kv_cache_specs.items():
                heads = np.arange(spec.num_kv_heads) + (0 if isinstance(spec, MLAAttentionSpec) else first_head)
                places = (1000 * int(name.split(".")[2]) + heads)[:, None, None]
                self._layers.append((group_index, tensors[name].view(torch.int64).numpy(), places))
        self._finished: set[str] = set()
        self._failed: set[str] = set()

    def touch_memory(self) -> None:
        """Takes the page faults now, because a device and a pinned pool have none."""
        for memory in (np.asarray(self.worker.pool.memory), *(pages for _, pages, _ in self._layers)):
            memory.fill(0)

    def begin_step(self, plan: Any) -> None:
        metadata = pickle.loads(pickle.dumps(plan.kv_connector_metadata))
        self.connector.handle_preemptions(metadata)
        self.connector.bind_connector_metadata(metadata)

    def forward(self, blocks: Sequence[list[int]], stamps: np.ndarray, first: int, *, is_hit: bool) -> None:
        """Writes or checks the `stamps` of a request's blocks from `first` on."""
        for group, pages, places in self._layers:
            ids = np.array(blocks[group][first : first + len(stamps)], int)
            expected = stamps[ids != 0, None, None, None] + places
            if is_hit:
                assert (pages[ids[ids != 0]] == expected).all(), "a hit has the wrong KV"
            else:
                pages[ids[ids != 0]] = expected

    def start_transfers(self) -> None:
        self.connector.start_load_kv(None)
        self.connector.wait_for_save()
        self.poll()

    def poll(self) -> None:
        results = self.connector.get_transfer_results(set())
        self._finished |= results.finished_recving
        self._failed |= results.failed_recving

    def end_step(self) -> ModelRunnerOutput:
        self.device.end_step()
        self.poll()
        output = KVConnectorOutput(
            finished_recving=self._finished,
            failed_recving=self._failed,
            kv_connector_worker_meta=self.connector.build_connector_worker_meta(),
            kv_connector_stats=self.connector.get_kv_connector_stats(),
        )
        self._finished, self._failed = set(), set()
        self.connector.clear_connector_metadata()
        return ModelRunnerOutput(req_ids=[], sampled_token_ids=[], kv_connector_output=output)


def quarry_of(connector: Any) -> Any:
    (quarry,) = (it for it in getattr(connector, "sub_connectors", [connector]) if isinstance(it, QuarryConnector))
    return quarry


class Ranks(Engine):
    """An engine with `QuarryConnector`. `adjust_rank` changes a rank's own copy of the configuration."""

    def __init__(
        self,
        model: ModelConfig,
        layers: Layers,
        transfer: KVTransferConfig,
        adjust: Adjust,
        gpu_bytes: int,
        *,
        lag: int = 1,
        adjust_rank: Adjust = lambda _: None,
        **options: Any,
    ) -> None:
        def with_layout(config: VllmConfig) -> None:
            config.cache_config.kv_cache_layout = QuarryConnector.get_required_kvcache_layout(config)
            adjust(config)

        def start_ranks(core: Any, caches: list[Any]) -> None:
            cleanup.callback(core.scheduler.shutdown)
            for index, (worker, cache) in enumerate(zip(core.model_executor.workers, caches, strict=True)):
                config = worker.vllm_config = copy.copy(core.vllm_config)
                config.parallel_config = copy.copy(config.parallel_config)
                config.parallel_config.rank = index
                adjust_rank(config)
                self.ranks.append(Rank(config, cache, lag))
                cleanup.callback(self.ranks[-1].connector.shutdown)
            reports = {(0, index): it.connector.get_handshake_metadata() for index, it in enumerate(self.ranks)}
            core.scheduler.connector.set_xfer_handshake_metadata_pp_aware(pickle.loads(pickle.dumps(reports)))

        load_general_plugins()
        self.ranks: list[Rank] = []
        with ExitStack() as cleanup:
            super().__init__(
                new_core(model, layers, transfer, with_layout, gpu_bytes, start_ranks=start_ranks, **options)
            )
            self._cleanup = cleanup.pop_all()
        self._aggregator = KVOutputAggregator(len(self.ranks))
        self.replies: dict[str, Any] = {}
        """The last output of each request."""
        self.counters: Counter[tuple[str, ...]] = Counter()
        """What `/metrics` would show, by name and labels."""

    def _attach(self) -> None:
        self.connector = quarry_of(self.scheduler.connector).scheduler
        self.manager = self.connector.manager

    def close(self) -> None:
        self._cleanup.close()

    @property
    def keys(self) -> Any:
        return self.manager.keys

    def moved(self) -> tuple[int, int, int]:
        shards, ranks = self.manager._shards, [it.worker.client.stats() for it in self.ranks]
        loaded, stored = sum(it.loads.succeeded for it in ranks), sum(it.stores.succeeded for it in ranks)
        return self.manager.client.stats().lookups.succeeded // shards, loaded // shards, stored // shards

    def counted(self, name: str) -> dict[str, float]:
        """The series of a metric that are not 0, by their last label."""
        return {key[-1]: value for key, value in self.counters.items() if key[0] == f"vllm:quarry_{name}" and value}

    def wait_for_files(self) -> None:
        eventually(lambda: self.keys._hosts.poll(self.core) or self.keys.weights._files.done())

    def step(self) -> bool:
        plan = self.scheduler.schedule()
        output = self.execute(plan)
        for outputs in self.scheduler.update_from_output(plan, output).values():
            self.replies.update((it.request_id, it) for it in outputs.outputs)
            data = (outputs.scheduler_stats and outputs.scheduler_stats.kv_connector_stats) or {}
            for name, series in data.get("QuarryConnector", data).get("data", {}).items():
                if name.startswith("vllm:quarry_"):
                    self.counters.update({(name, *labels): value for labels, value in series.items()})
        return not self.scheduler.has_requests()

    def step_until(self, check: Callable[[], object], *others: Engine) -> None:
        """Steps about as often as an idle engine does, and in turn with `others`."""
        deadline = time.monotonic() + 60
        while not check():
            assert time.monotonic() < deadline, "still false after 60 s"
            for engine in (*others, self):
                engine.step()
            time.sleep(POLL_SECONDS)

    def finish(self, request: str) -> int | None:
        # An abandoned load may outlast its request.
        self.step_until(
            lambda: not self.scheduler.has_requests() and not any(it.worker._pieces.total() for it in self.ranks)
        )
        assert self.manager.client.locked == 0
        manager = self.manager
        assert not any([manager._prompts, manager._waiting, manager._admission._loads, manager._stores._running])
        assert all(len(it.worker._free_rows) == it.worker.pool.rows for it in self.ranks)
        return self.cached_tokens.get(request)

    def _transfer(self, plan: Any, until: float) -> KVConnectorOutput:
        for rank in self.ranks:
            rank.begin_step(plan)
        self._forward(plan)
        for rank in self.ranks:
            rank.start_transfers()
        parallel = self.core.vllm_config.parallel_config
        polls = plan.has_pending_kv_transfers and len(self.ranks) > 1 and parallel.pipeline_parallel_size == 1
        while polls and time.monotonic() + POLL_SECONDS < until:
            time.sleep(POLL_SECONDS)
            for rank in self.ranks:
                rank.poll()
        time.sleep(max(until - time.monotonic(), 0))
        return self._aggregator.aggregate([it.end_step() for it in self.ranks]).kv_connector_output

    def _forward(self, plan: Any) -> None:
        beginning = {it.req_id for it in plan.scheduled_new_reqs}
        for request_id, tokens in plan.num_scheduled_tokens.items():
            request = self.scheduler.requests[request_id]
            first, end = ((request.num_computed_tokens - it) // BLOCK_TOKENS for it in (tokens, 0))
            spans = [(0, first, True)] if request_id in beginning else []
            for start, stop, is_hit in [*spans, (first, end, False)]:
                if start < stop:
                    blocks = self.scheduler.kv_cache_manager.get_block_ids(request_id)
                    stamps = np.array([int.from_bytes(it[:7]) for it in request.block_hashes[start:stop]])
                    for rank in self.ranks:
                        rank.forward(blocks, stamps, start, is_hit=is_hit)


def documented_config(settings: dict[str, object]) -> KVTransferConfig:
    config = first_config("docs/use/engines/vllm.md")
    config.kv_connector_extra_config.update(settings)
    return config


@pytest.fixture
def start(folder: Path, cluster: LocalCluster, namespace: Namespace) -> Iterator[Start]:
    """Like the tier's fixture, with a pool in the place of the CPU tier. `wrap` may replace the connector's JSON."""

    def new_engine(
        core: dict[str, Any],
        cpu_chunks: int,
        connector: dict[str, object],
        *,
        adjust_rank: Adjust = lambda _: None,
        wrap: Callable[[KVTransferConfig], KVTransferConfig] = lambda it: it,
        **settings: object,
    ) -> Ranks:
        blocks = connector.get("blocks_per_chunk", CHUNK_TOKENS // BLOCK_TOKENS)
        sizes = {"pool_bytes": cpu_chunks * CHUNK_BYTES, "blocks_per_chunk": blocks}
        return Ranks(transfer=wrap(documented_config(sizes | settings)), adjust_rank=adjust_rank, **core)

    yield from starting(new_engine, folder, cluster, namespace)
