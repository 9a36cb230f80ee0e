"""A secondary tier for vLLM's `OffloadingConnector`. See docs/use/engines/vllm.md.

vLLM asks for one chunk at a time, and asks again in each scheduler step while the answer is RETRY. The tier collects a
step's new keys, looks them up in one background job, and keeps the answers until their request runs or ends.
vLLM serializes all calls, and only `drain_jobs` and `shutdown` wait.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from vllm.v1.kv_offload.base import (
    Locality,
    LookupResult,
    Medium,
    OffloadingSpec,
    OffloadKey,
    ReqContext,
    ScheduleEndContext,
)
from vllm.v1.kv_offload.tiering.backpressure import BackpressureDetector
from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob

from ._engines.vllm_keys import Keys
from .blocks import BlockClient, Job, Outcome, Queue
from .prometheus import export

__all__ = ["QuarryTier"]

# The CPU tier may evict a loaded chunk before its request runs. Without a limit, waiting requests could evict each
# other's chunks forever.
_LOADS_PER_CHUNK_MAX = 3


@dataclass
class _Request:
    """The lookups of a waiting request."""

    answers: dict[OffloadKey, LookupResult] = field(default_factory=dict)
    """RETRY while the lookup is unfinished. Each HIT owns one lock."""
    loads: Counter[OffloadKey] = field(default_factory=Counter)
    """How often each chunk was loaded."""


class QuarryTier(SecondaryTierManager):
    """Stores each chunk of the CPU tier, which holds the data of all ranks, as one block."""

    medium = Medium.STORAGE

    def __init__(
        self,
        offloading_spec: OffloadingSpec,
        primary_kv_view: memoryview,
        tier_type: str,
        backpressure_detector: BackpressureDetector | None = None,
        access_mode: str = "readwrite",
        locality: str = "REMOTE",
        salt: str = "",
        **settings: Any,
    ) -> None:
        super().__init__(offloading_spec, primary_kv_view, tier_type, backpressure_detector, access_mode)
        self.locality = Locality(locality)
        self._keys = Keys(offloading_spec, self.block_size_bytes, salt)
        self.client = BlockClient.from_config(settings)
        export(self.client)
        self._pool = primary_kv_view.cast("B")
        self.client.register(self._pool)
        self._queue: Queue[Callable[[Outcome], None]] = Queue()
        self._running = 0
        self._results: list[JobResult] = []
        self._requests: dict[str, _Request] = {}
        self._step_lookups: list[tuple[_Request, OffloadKey]] = []
        self._step_hits: list[tuple[_Request, OffloadKey]] = []

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        self._keys.holds_kv = True
        request = self._request(req_context)
        if key not in request.answers:
            request.answers[key] = LookupResult.RETRY
            self._step_lookups.append((request, key))
        elif request.answers[key] is LookupResult.HIT:
            self._step_hits.append((request, key))
        return request.answers[key]

    def submit_load(self, job_metadata: TransferJob) -> None:
        load = self.client.load(self._names(job_metadata.keys), self._chunks(job_metadata))
        request = self._requests.get(job_metadata.req_context.req_id, _Request())
        # The load now holds the pins. Its keys miss unless it succeeds, so a failed load is not repeated.
        self._give_up(request, job_metadata.keys)
        self._submit(load, partial(self._finish_load, request, job_metadata))

    def submit_store(self, job_metadata: TransferJob) -> None:
        self._keys.holds_kv = True
        store = self.client.store(self._names(job_metadata.keys), self._chunks(job_metadata))
        self._submit(store, partial(self._report, job_metadata))

    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        self._keys.holds_kv |= bool(context.new_req_ids)
        # vLLM has started to load every hit that fits into the CPU tier. If the others were reported again, they would
        # evict the start of their own prefix.
        for request, key in self._step_hits:
            if request.answers.get(key) is LookupResult.HIT:
                self._give_up(request, [key])
        self._step_hits.clear()
        for request_id in (*context.new_req_ids, *context.preempted_req_ids):
            self._forget(request_id)
        batch, self._step_lookups = self._step_lookups, []
        if batch:
            self._submit(self.client.lookup(self._names(key for _, key in batch)), partial(self._finish_lookup, batch))

    def on_request_finished(self, req_context: ReqContext) -> None:
        self._forget(req_context.req_id)

    def get_finished_jobs(self) -> list[JobResult]:
        self._poll()
        results, self._results = self._results, []
        return results

    def has_pending_work(self) -> bool:
        """Keeps an idle engine stepping, so that the late hits of an aborted request are unlocked."""
        return self._running > 0

    def drain_jobs(self) -> None:
        """Waits for all jobs. Each of their steps has a deadline."""
        while self._running:
            self._queue.wait(timeout=1.0)
            self._poll()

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

    def _finish_lookup(self, batch: list[tuple[_Request, OffloadKey]], outcome: Outcome) -> None:
        abandoned = []
        for (request, key), found in zip(batch, outcome.ok, strict=True):
            if request.answers[key] is LookupResult.RETRY:
                request.answers[key] = LookupResult.HIT if found else LookupResult.MISS
            elif found:
                abandoned.append(key)
        self.client.unlock(self._names(abandoned))

    def _finish_load(self, request: _Request, job: TransferJob, outcome: Outcome) -> None:
        for key in _successful_keys(job, outcome):
            request.loads[key] += 1
            if request.loads[key] < _LOADS_PER_CHUNK_MAX:
                del request.answers[key]
        self._report(job, outcome)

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

    def _request(self, context: ReqContext) -> _Request:
        if context.req_id not in self._requests:
            self._requests[context.req_id] = _Request()
        return self._requests[context.req_id]

    def _forget(self, request_id: str) -> None:
        if request := self._requests.pop(request_id, None):
            self._give_up(request, request.answers)

    def _give_up(self, request: _Request, keys: Iterable[OffloadKey]) -> None:
        """Turns answers into misses and releases their locks."""
        misses = dict.fromkeys(keys, LookupResult.MISS)
        self.client.unlock(self._names(key for key in misses if request.answers.get(key) is LookupResult.HIT))
        request.answers.update(misses)

    def _names(self, keys: Iterable[OffloadKey]) -> list[bytes]:
        prefix = self._keys.prefix()
        return [prefix + key for key in keys]

    def _chunks(self, job: TransferJob) -> list[memoryview]:
        size = self.block_size_bytes
        # `tolist` yields Python integers. Offsets would overflow the array's int32 at 2 GiB.
        return [self._pool[index * size : (index + 1) * size] for index in job.chunk_ids.tolist()]


def _successful_keys(job: TransferJob, outcome: Outcome) -> list[OffloadKey]:
    return [key for key, ok in zip(job.keys, outcome.ok, strict=True) if ok]
