"""A secondary tier for vLLM's `OffloadingConnector`. See docs/use/engines/vllm.md.

vLLM asks for one chunk at a time, and asks again in each scheduler step while the answer is RETRY. The tier collects a
step's new keys, looks them up in one background job, and keeps the answers until their request runs or ends.
vLLM serializes all calls, and only `drain_jobs` and `shutdown` wait.

An exception would end the engine, so each call contains it. vLLM also waits for every job's result and for every
RETRY, so a call that fails still reports its job and ends its lookups as misses.

The CPU tier is vLLM's own cache in host memory, which loads fill and stores read. vLLM calls a load a promotion.
`HOOKS.failure` is set if the adapter cannot follow the weight updates, and then nothing is found or stored.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ._engines.faults import contained
from ._engines.vllm_compat import (
    LOOKUP_STARTS_LOAD,
    VLLM,
    JobResult,
    Locality,
    LookupResult,
    Medium,
    OffloadingSpec,
    OffloadKey,
    ReqContext,
    ScheduleEndContext,
    Tier,
    TransferJob,
    allocate,
    engine_config,
)
from ._engines.vllm_identity import identity
from ._engines.vllm_keys import HOOKS, Keys
from .blocks import BlockClient, Job, Outcome, Queue
from .prometheus import export

__all__ = ["QuarryTier"]

# The CPU tier may evict a loaded chunk before its request runs. Without a limit, waiting requests could evict each
# other's chunks forever.
_LOADS_PER_CHUNK_MAX = 3

_logger = logging.getLogger("quarry_store")


@dataclass
class _Request:
    """The lookups of a waiting request."""

    context: ReqContext
    answers: dict[OffloadKey, LookupResult] = field(default_factory=dict)
    """An answer is RETRY while its lookup is unfinished. Each HIT owns one lock."""
    loads: Counter[OffloadKey] = field(default_factory=Counter)
    """How often each chunk was loaded."""


class QuarryTier(Tier):
    """Stores each chunk of the CPU tier, which holds the data of all ranks, as one block."""

    medium = Medium.STORAGE

    def __init__(
        self,
        offloading_spec: OffloadingSpec,
        primary_kv_view: memoryview | None = None,
        tier_type: str = "QuarryTier",
        backpressure_detector: object = None,
        access_mode: str = "readwrite",
        locality: str = "REMOTE",
        salt: str = "",
        parent_ctx: object = None,
        training_run: str | None = None,
        harmless_rpcs: list[str] | None = None,
        **settings: Any,
    ) -> None:
        with VLLM.starting():
            super().__init__(
                offloading_spec, primary_kv_view, parent_ctx, tier_type, backpressure_detector, access_mode
            )
            self.locality = Locality(locality)
            engine = engine_config()
            description = identity(engine.vllm_config, offloading_spec, self.block_size_bytes, salt)
            self._keys = Keys(offloading_spec.config.engine_id, description, training_run, harmless_rpcs)
            _warn_of_lost_hits(engine.kv_cache_config, offloading_spec.config.cache.blocks_per_chunk)
        others = ["salt", "training_run", "harmless_rpcs", "access_mode", "backpressure", "locality"]
        self.client = BlockClient.from_config(settings, others=others, lease_hits=True)
        export(self.client)
        self._pool = self.memory.cast("B")
        self.client.register(self._pool)
        self._queue: Queue[Callable[[Outcome], None]] = Queue()
        self._running = 0
        self._results: list[JobResult] = []
        self._requests: dict[str, _Request] = {}
        self._step_lookups: list[tuple[_Request, OffloadKey]] = []
        self._step_hits: list[tuple[_Request, OffloadKey]] = []

    @contained(lambda *_, **__: LookupResult.MISS)
    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        # After a weight update, an engine that holds KV must reset its cache before it shares chunks again.
        self._keys.holds_kv = True
        if HOOKS.failure:
            return LookupResult.MISS
        request = self._request(req_context)
        if key not in request.answers:
            request.answers[key] = LookupResult.RETRY
            self._step_lookups.append((request, key))
        elif request.answers[key] is LookupResult.HIT and LOOKUP_STARTS_LOAD:
            self._step_hits.append((request, key))
        return request.answers[key]

    @contained(lambda tier, job_metadata: tier._fail(job_metadata))
    def submit_load(self, job_metadata: TransferJob) -> None:
        if not allocate(job_metadata):
            # vLLM expects success, and recomputes the chunks.
            self._results.append(JobResult(job_metadata.job_id, success=True))
            return
        load = self.client.load(self._names(job_metadata.req_context, job_metadata.keys), self._chunks(job_metadata))
        request = self._requests.get(job_metadata.req_context.req_id, _Request(job_metadata.req_context))
        # The load now holds the pins. Its keys miss unless it succeeds, so a failed load is not repeated.
        self._unlock_as_misses(request, job_metadata.keys)
        self._submit(load, partial(self._finish_load, request, job_metadata))

    @contained(lambda tier, job_metadata: tier._fail(job_metadata))
    def submit_store(self, job_metadata: TransferJob) -> None:
        self._keys.holds_kv = True
        if HOOKS.failure:
            self._fail(job_metadata)
            return
        store = self.client.store(self._names(job_metadata.req_context, job_metadata.keys), self._chunks(job_metadata))
        self._submit(store, partial(self._report, job_metadata))

    @contained(lambda tier, *_, **__: tier._miss_all())
    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        self._keys.holds_kv |= bool(context.new_req_ids)
        # vLLM has started to load every hit that fits into the CPU tier. If the others were reported again, they would
        # evict the start of their own prefix.
        for request, key in self._step_hits:
            if request.answers.get(key) is LookupResult.HIT:
                self._unlock_as_misses(request, [key])
        self._step_hits.clear()
        for request_id in (*context.new_req_ids, *context.preempted_req_ids):
            self._forget(request_id)
        batch, self._step_lookups = self._step_lookups, []
        if batch:
            names = [self._keys.prefix(request.context) + key for request, key in batch]
            self._submit(self.client.lookup(names), partial(self._finish_lookup, batch))

    @contained()
    def on_request_finished(self, req_context: ReqContext) -> None:
        self._forget(req_context.req_id)

    @contained(lambda _: [])
    def get_finished_jobs(self) -> list[JobResult]:
        self._poll()
        results, self._results = self._results, []
        return results

    def has_pending_work(self) -> bool:
        """Keeps an idle engine stepping, so that the late hits of an aborted request are unlocked."""
        return self._running > 0

    @contained()
    def drain_jobs(self) -> None:
        """Waits for all jobs. Each of their steps has a deadline."""
        while self._running:
            self._queue.wait(timeout=1.0)
            self._poll()

    @contained()
    def shutdown(self) -> None:
        self.drain_jobs()
        self.client.close()
        # vLLM cannot unmap the pool while a view of it exists.
        self._pool.release()

    def _submit(self, job: Job, finish: Callable[[Outcome], None]) -> None:
        self._queue.submit(job, finish)
        self._running += 1

    def _poll(self) -> None:
        for finish, outcome in self._queue.drain():
            self._running -= 1
            finish(outcome)

    @contained(lambda tier, *_: tier._miss_all())
    def _finish_lookup(self, batch: list[tuple[_Request, OffloadKey]], outcome: Outcome) -> None:
        abandoned = []
        for (request, key), found in zip(batch, outcome.ok, strict=True):
            if request.answers[key] is LookupResult.RETRY:
                request.answers[key] = LookupResult.HIT if found else LookupResult.MISS
            elif found:
                abandoned += self._names(request.context, [key])
        self.client.unlock(abandoned)

    @contained(lambda tier, _request, job, _outcome: tier._fail(job))
    def _finish_load(self, request: _Request, job: TransferJob, outcome: Outcome) -> None:
        for key in _successful_keys(job, outcome):
            request.loads[key] += 1
            if request.loads[key] < _LOADS_PER_CHUNK_MAX:
                # Without an answer, the key is looked up again if vLLM asks for it once more.
                del request.answers[key]
        self._report(job, outcome)

    @contained(lambda tier, job, _outcome: tier._fail(job))
    def _report(self, job: TransferJob, outcome: Outcome) -> None:
        keys = _successful_keys(job, outcome)
        result = JobResult(
            job_id=job.job_id,
            success=all(outcome.ok),
            successful_keys=keys if job.is_promotion else None,
            transfer_time=time.monotonic() - job.submit_time,
            transfer_bytes=len(keys) * self.block_size_bytes,
        )
        self._results.append(result)

    def _fail(self, job: TransferJob) -> None:
        """Reports a job that accesses no memory as failed. After a load, vLLM must not find the same hits again."""
        self._results.append(JobResult(job.job_id, success=False))
        if job.is_promotion:
            self._miss_all()

    def _miss_all(self) -> None:
        """Ends the waiting lookups without a call that could fail again. Their locks end after `lock_ttl`."""
        self._step_hits.clear()
        self._step_lookups.clear()
        for request in self._requests.values():
            request.answers = dict.fromkeys(request.answers, LookupResult.MISS)

    def _request(self, context: ReqContext) -> _Request:
        if context.req_id not in self._requests:
            self._requests[context.req_id] = _Request(context)
        return self._requests[context.req_id]

    def _forget(self, request_id: str) -> None:
        if request := self._requests.pop(request_id, None):
            self._unlock_as_misses(request, request.answers)

    def _unlock_as_misses(self, request: _Request, keys: Iterable[OffloadKey]) -> None:
        """Turns answers into misses and releases their locks."""
        misses = dict.fromkeys(keys, LookupResult.MISS)
        hits = [key for key in misses if request.answers.get(key) is LookupResult.HIT]
        self.client.unlock(self._names(request.context, hits))
        request.answers.update(misses)

    def _names(self, context: ReqContext, keys: Iterable[OffloadKey]) -> list[bytes]:
        prefix = self._keys.prefix(context)
        return [prefix + key for key in keys]

    def _chunks(self, job: TransferJob) -> list[memoryview]:
        size = self.block_size_bytes
        # `tolist` yields Python integers. Offsets would overflow the array's int32 at 2 GiB.
        return [self._pool[index * size : (index + 1) * size] for index in job.chunk_ids.tolist()]


def _successful_keys(job: TransferJob, outcome: Outcome) -> list[OffloadKey]:
    return [key for key, ok in zip(job.keys, outcome.ok, strict=True) if ok]


def _warn_of_lost_hits(kv_cache_config: Any, blocks_per_chunk: int) -> None:
    if kv_cache_config.has_mamba_layers and blocks_per_chunk > 1:
        _logger.warning(
            "This model has recurrent state, which vLLM offloads only if a prompt ends in the first block of a chunk. "
            'With %d blocks per chunk, most prompts will miss in Quarry. Set "blocks_per_chunk" to 1.',
            blocks_per_chunk,
        )
