"""A secondary tier for vLLM's `OffloadingConnector`. See docs/use/engines/vllm-tier.md.

This file runs the tier's jobs, and `_kv/vllm/tier/admission.py` decides which requests wait for them. The tier keeps a
request's answers until it runs or ends. vLLM serializes all calls, and only `drain_jobs` and `shutdown` wait.

An exception would end the engine, so each call contains it. vLLM also waits for every job's result and for every
RETRY, so a call that fails still reports its job and ends its lookups as misses.

The CPU tier is vLLM's own cache in host memory, which loads fill and stores read. vLLM calls a load a promotion.
`HOOKS.failure` is set if the adapter cannot follow the weight updates, and then nothing is found or stored.
"""

import logging
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import compress
from typing import Any

from ._core.settings import parse_setting, seconds_setting
from ._kv.faults import contained
from ._kv.pace import EXTRA_WAIT_DEFAULT
from ._kv.recent import REFRESH_SECONDS, RecentNames
from ._kv.vllm.compat import (
    VLLM,
    JobResult,
    Locality,
    LookupResult,
    Medium,
    OffloadingEvent,
    OffloadingSpec,
    OffloadKey,
    ReqContext,
    ScheduleEndContext,
    Tier,
    TransferJob,
    allocate,
    chunk_format,
    engine_config,
)
from ._kv.vllm.identity import describe
from ._kv.vllm.keys import HOOKS, Keys
from ._kv.vllm.lookups import Lookups
from ._kv.vllm.tier.admission import Admission
from ._kv.vllm.tier.request import Request
from ._kv.vllm.tier.room import Room
from ._kv.vllm.tier.tiering import Connector, Defer, Prompt, Walk
from .blocks import BlockClient, Job, Outcome, Queue
from .prometheus import export

__all__ = ["QuarryTier"]

# A reset or another hit can take a loaded chunk before its request runs. The limit ends such a cycle.
_LOADS_PER_CHUNK_MAX = 3

_logger = logging.getLogger("quarry_store")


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
        extra_wait: float | str | None = None,
        enable_kv_events: bool | str | None = None,
        **settings: Any,
    ) -> None:
        with VLLM.starting():
            super().__init__(
                offloading_spec, primary_kv_view, parent_ctx, tier_type, backpressure_detector, access_mode
            )
            self.locality = Locality(locality)
            engine = engine_config()
            parts = describe(engine.vllm_config, engine.kv_cache_config)
            parts["chunks"] = chunk_format(offloading_spec, self.block_size_bytes)
            self._keys = Keys(
                engine.vllm_config,
                f"namespace {settings.get('namespace') or 'kv'!r}",
                parts,
                has_cpu_tier=True,
                salt=salt,
                training_run=training_run,
                harmless_rpcs=harmless_rpcs,
            )
            _warn_of_lost_hits(engine.kv_cache_config, offloading_spec.config.cache.blocks_per_chunk)
            self._reports_stores = _reports_stores(enable_kv_events, offloading_spec)
        extra_wait = seconds_setting("extra_wait", extra_wait, EXTRA_WAIT_DEFAULT)

        others = ["salt", "training_run", "harmless_rpcs", "extra_wait"]
        others += ["access_mode", "backpressure", "enable_kv_events", "locality"]
        self.client = BlockClient.from_config(settings, others=others, lease_hits=True)
        export(self.client)
        self._pool = self.memory.cast("B")
        self.client.register(self._pool)

        self._queue: Queue[Callable[[Outcome], None]] = Queue()
        self._running = 0
        self._results: list[JobResult] = []
        self._events: list[OffloadingEvent] = []
        self._requests: dict[str, Request] = {}
        self._computing: dict[str, Prompt] = {}
        self._arrived: list[OffloadKey] = []
        self._recent = RecentNames(REFRESH_SECONDS)
        self._lookups = Lookups(self.client, self._submit, self.client.count_unused)

        connector = self._connector = Connector(engine.connector)
        self._has_manager_hooks = False
        self._room = Room(connector, len(self.memory))
        self._admission = Admission(connector, self._room, self._ask, self.block_size_bytes, extra_wait)
        if self.can_read:
            connector.intercept(self._decide)

    @contained(lambda *_, **__: LookupResult.MISS)
    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        request = self._request(req_context)
        if HOOKS.failure or request.is_late:
            return LookupResult.MISS
        if request.loads.get(key) == _LOADS_PER_CHUNK_MAX:
            request.loss = "no_room"
            return LookupResult.MISS
        if key not in request.answers:
            self._ask(request, [key])
        return request.answers[key].result

    @contained(lambda tier, job_metadata: tier._fail(job_metadata))
    def submit_load(self, job_metadata: TransferJob) -> None:
        self._keys.holds_kv = True
        request = self._requests.get(job_metadata.req_context.req_id) or Request(job_metadata.req_context)
        if not allocate(job_metadata):
            # vLLM expects success, and recomputes the chunks.
            request.loss = "no_room"
            self._results.append(JobResult(job_metadata.job_id, success=True))
            return

        keys = job_metadata.keys
        names = self._names(request.context, keys)
        load = self.client.load(names, self._chunks(job_metadata.chunk_ids.tolist()))
        # The load now holds the pins.
        self._lookups.unlock(request.answers[key] for key in keys if key in request.answers)
        request.loads.update(keys)
        self._admission.start_loading(request, keys)
        self._observe_loads()
        self._submit(load, partial(self._finish_load, request, job_metadata, names))

    @contained(lambda tier, job_metadata: tier._fail(job_metadata))
    def submit_store(self, job_metadata: TransferJob) -> None:
        self._keys.holds_kv = True
        if HOOKS.failure:
            self._fail(job_metadata)
            return

        names = self._names(job_metadata.req_context, job_metadata.keys)
        due = self._recent.add(time.monotonic(), names)
        if not due:
            self._results.append(JobResult(job_metadata.job_id, success=True, transfer_bytes=0))
            return

        # The client sends only the chunks that Quarry lacks, and counts the others as used.
        offered = zip(names, job_metadata.keys, job_metadata.chunk_ids.tolist(), strict=True)
        due_names, keys, chunk_ids = zip(*(it for it in offered if it[0] in due), strict=True)
        store = self.client.store(due_names, self._chunks(chunk_ids))
        self._submit(store, partial(self._finish_store, job_metadata, keys, due_names))

    @contained()
    def serve_external_requests(self, parent: object) -> None:
        """vLLM calls this once in each step, at the last moment at which a load can start."""
        self._observe_computing()
        for request_id, request in list(self._requests.items()):
            if request.plan and request.plan.prompt.is_running:
                prompt = self._computing[request_id] = request.plan.prompt
                self._admission.compute_rate.begin(time.monotonic(), request_id, prompt.uncomputed_tokens)
                self._forget(request_id)
        self._admission.end_step(self._requests.values())

    @contained()
    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        self._lookups.send()
        # vLLM creates the manager after its tiers, so the constructor cannot do this.
        if not self._has_manager_hooks:
            self._has_manager_hooks = True
            self._connector.after_results(self._pin_arrived)
            self._connector.filter_offers(self, self._due_for_refresh)

    @contained()
    def on_request_finished(self, req_context: ReqContext) -> None:
        self._forget(req_context.req_id)

    def take_events(self) -> list[OffloadingEvent]:
        events, self._events = self._events, []
        return events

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
        """Waits for all jobs. Each of their steps has a deadline. vLLM may then reset the CPU tier."""
        self._admission.prepare_reset()
        while self._running:
            self._queue.wait(timeout=1.0)
            self._poll()
        # vLLM takes these results before the reset, which would forget their pins.
        self._arrived.clear()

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
        was_loading = bool(self._admission.loading)
        for finish, outcome in self._queue.drain():
            self._running -= 1
            self._finish(finish, outcome)
        if was_loading:
            self._observe_loads()

    @contained()
    def _finish(self, finish: Callable[[Outcome], None], outcome: Outcome) -> None:
        finish(outcome)

    @contained(lambda _tier, prompt: Walk(prompt.limit))
    def _decide(self, prompt: Prompt) -> Walk | Defer:
        context = prompt.context
        if HOOKS.failure or not context.load_tier_filter.allows(self.medium, self.locality):
            return Walk(prompt.limit)
        return self._admission.decide(self._request(context), prompt)

    @contained(lambda _tier, keys, _context: keys)
    def _due_for_refresh(self, keys: Sequence[OffloadKey], context: ReqContext) -> Sequence[OffloadKey]:
        names = self._names(context, keys)
        due = self._recent.lacking(time.monotonic(), names)
        return [key for key, name in zip(keys, names, strict=True) if name in due]

    def _ask(self, request: Request, keys: Collection[OffloadKey]) -> None:
        # After a weight update, an engine that holds KV must reset its cache before it shares chunks again.
        self._keys.holds_kv = True
        self._lookups.ask(request, self._keys.prefix(request.context.req_id), keys)

    @contained(lambda tier, _request, job, *_: tier._fail(job))
    def _finish_load(self, request: Request, job: TransferJob, names: list[bytes], outcome: Outcome) -> None:
        self._admission.loading.difference_update(job.keys)
        loaded = list(compress(job.keys, outcome.ok))
        self._arrived += loaded
        self._recent.add(time.monotonic(), compress(names, outcome.ok))
        if failed := set(job.keys).difference(loaded):
            request.fail_load(failed)
            self.client.count_unused("load_failed", len(failed))
        self._report(job, loaded, outcome)

    @contained(lambda tier, job, *_: tier._fail(job))
    def _finish_store(
        self, job: TransferJob, keys: Sequence[OffloadKey], names: Sequence[bytes], outcome: Outcome
    ) -> None:
        self._recent.discard(name for name, is_stored in zip(names, outcome.ok, strict=True) if not is_stored)
        stored = list(compress(keys, outcome.ok))
        if stored and self._reports_stores:
            self._events.append(self.stored_event(stored, job.req_context))
        self._report(job, stored, outcome)

    def _report(self, job: TransferJob, successful_keys: list[OffloadKey], outcome: Outcome) -> None:
        result = JobResult(
            job_id=job.job_id,
            success=all(outcome.ok),
            successful_keys=successful_keys if job.is_promotion else None,
            transfer_time=time.monotonic() - job.submit_time,
            transfer_bytes=len(successful_keys) * self.block_size_bytes,
        )
        self._results.append(result)

    @contained()
    def _fail(self, job: TransferJob) -> None:
        """Reports a job that accesses no memory as failed."""
        self._results.append(JobResult(job.job_id, success=False))
        if job.is_promotion:
            self._admission.loading.difference_update(job.keys)
            if request := self._requests.get(job.req_context.req_id):
                request.fail_load(job.keys)

    @contained()
    def _pin_arrived(self) -> None:
        """A loaded chunk can be pinned only after vLLM has taken its job's result."""
        arrived, self._arrived = self._arrived, []
        self._room.pin(arrived)

    def _observe_loads(self) -> None:
        if connection := self.client.stats().connection:
            is_loading = bool(self._admission.loading)
            self._admission.load_rate.observe(time.monotonic(), connection.read_bytes, is_loading=is_loading)

    def _observe_computing(self) -> None:
        for request_id, prompt in list(self._computing.items()):
            if prompt.has_new_token:
                self._admission.compute_rate.end(time.monotonic(), request_id)
            elif not prompt.is_running:
                self._admission.compute_rate.cancel(request_id)
            else:
                continue
            del self._computing[request_id]

    def _request(self, context: ReqContext) -> Request:
        if context.req_id not in self._requests:
            self._requests[context.req_id] = Request(context)
        return self._requests[context.req_id]

    def _forget(self, request_id: str) -> None:
        if request := self._requests.pop(request_id, None):
            self._admission.release(request_id)
            self._lookups.release(request.answers.values())
            for cause, chunks in request.unused_hits().items():
                self.client.count_unused(cause, chunks)

    def _names(self, context: ReqContext, keys: Iterable[OffloadKey]) -> list[bytes]:
        prefix = self._keys.prefix(context.req_id)
        return [prefix + key for key in keys]

    def _chunks(self, chunk_ids: Iterable[int]) -> list[memoryview]:
        """The IDs must be Python integers. Offsets would overflow the int32 of vLLM's arrays at 2 GiB."""
        size = self.block_size_bytes
        return [self._pool[index * size : (index + 1) * size] for index in chunk_ids]


def _reports_stores(enable_kv_events: object, spec: OffloadingSpec) -> bool:
    if enable_kv_events is None or not parse_setting("enable_kv_events", enable_kv_events, bool):
        return False
    if not spec.kv_events_config.enable_kv_cache_events:
        _logger.warning('"enable_kv_events" has no effect until vLLM\'s --kv-events-config enables KV cache events.')
        return False
    return True


def _warn_of_lost_hits(kv_cache_config: Any, blocks_per_chunk: int) -> None:
    if kv_cache_config.has_mamba_layers and blocks_per_chunk > 1:
        _logger.warning(
            "This model has recurrent state, which vLLM offloads only if a prompt ends in the first block of a chunk. "
            'With %d blocks per chunk, most prompts will miss in Quarry. Set "blocks_per_chunk" to 1.',
            blocks_per_chunk,
        )
