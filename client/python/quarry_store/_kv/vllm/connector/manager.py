"""The scheduler's side of the connector. vLLM serializes all calls, and none of them waits.

An exception would end the engine, so each call contains it, and then finds and stores nothing. The same holds while
`HOOKS.failure` is set, because the connector cannot follow the weight updates.
"""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.utils import get_max_offload_tokens
from vllm.v1.kv_offload.base import (
    CompletedTransfer,
    Locality,
    LookupResult,
    Medium,
    OffloadingEvent,
    OffloadingManager,
    OffloadKey,
    OffloadPolicy,
    PrepareStoreOutput,
    ReqContext,
    RequestOffloadingContext,
    ScheduleEndContext,
    StepEndContext,
    StepResult,
    StoreTrigger,
)
from vllm.v1.metrics.cache_hit_source import CacheHitSource
from vllm.v1.request import RequestStatus

from ...._core.stats import BlockStats
from ...._core.unused import UnusedCause, UnusedHits
from ....blocks import Job, Outcome, Queue
from ...faults import contained
from ..keys import HOOKS, Keys
from ..lookups import Lookups
from .admission import Admission, unused_hits
from .handover import Handover, promise
from .layout import Names, Report, values_of_chunk
from .metrics import Counters
from .prompt import Prompt, Wait
from .settings import Settings
from .stores import Stores


class Manager(OffloadingManager):
    """`spec` is the connector's `OffloadingSpec`. `start` must precede the first request."""

    def __init__(self, spec: Any, settings: Settings) -> None:
        self.spec = spec
        self._settings = settings
        self.client = settings.connect()
        self._queue: Queue[Callable[[Outcome], None]] = Queue()
        self._running_lookups = 0
        # The client would compare its unused hits with its own loads, of which it has none.
        self._unused = UnusedHits()
        self._loaded_values = 0
        self._counters = Counters(self.client.namespace, self.stats)

        self._prompts: dict[str, Prompt] = {}
        self._waiting: dict[str, Prompt] = {}
        # With the number of tokens that each had when it began to run.
        self._computing: dict[str, tuple[Any, int]] = {}
        self._events: list[OffloadingEvent] = []
        # Whether a finished request has chunks to offer again. An idle engine must keep stepping for them.
        self._has_postponed = False
        self._is_postponing = False

    def start(self, keys: Keys, config: Any, reports: Sequence[Report]) -> None:
        """`config` is vLLM's `SchedulerOffloadConfig`."""
        self.keys = keys
        self._config = config
        shards = [it.encode() for it in values_of_chunk(reports)]
        self._shards = len(shards)
        self._lookups = Lookups(self.client, self._submit, self._count_unused, shards)
        pool_rows = min(it.pool_rows for it in reports)
        self._admission = Admission(self._settings, config, self._lookups, self._counters, len(shards), pool_rows)
        self._stores = Stores(config, self._lookups)

    def stats(self) -> BlockStats:
        return replace(self.client.stats(), unused=self._unused.totals())

    # The calls of the connector, which sees whole requests.

    @contained()
    def add_request(self, request: Any, *, has_sibling: bool) -> None:
        """`has_sibling` says whether the engine has other connectors."""
        params = request.kv_transfer_params or {}
        # A sibling such as NIXL delivers the prompt itself, and must not wait for Quarry's copy.
        handover = None if has_sibling and params.get("do_remote_prefill") else Handover.of(params)
        self._prompts[request.request_id] = Prompt(request, handover=handover, is_handed_over=handover is not None)

    @contained(lambda manager, request, _start: manager._give_up(request))
    def may_walk(self, request: Any, start: int) -> bool:
        """Whether vLLM may look for a hit after the `start` tokens in the GPU's cache."""
        self._poll()
        prompt, prefix = self._prompts[request.request_id], self.keys.prefix(request.request_id)
        if prompt.wait is None or prompt.wait.prefix != prefix:
            self._end_wait(prompt)
            prompt.wait = Wait(prefix, prompt.groups(self._config.kv_group_configs))
            self._waiting[request.request_id] = prompt
        prompt.wait.start = start
        prompt.may_load &= not request.skip_reading_external_kv
        return bool(HOOKS.failure) or self._admission.may_walk(prompt, prompt.wait)

    @contained(lambda manager, request, _tokens: manager._give_up(request))
    def accepts(self, request: Any, tokens: int) -> bool:
        prompt = self._prompts[request.request_id]
        return bool(HOOKS.failure) or prompt.wait is None or self._admission.accepts(prompt, prompt.wait, tokens)

    @contained()
    def observe_step(self, scheduled: Collection[str]) -> None:
        """Takes the requests of this step, before vLLM offers their chunks."""
        rate, now = self._admission.compute_rate, time.monotonic()
        for request_id, (request, tokens) in list(self._computing.items()):
            if request.num_tokens > tokens:
                rate.end(now, request_id)
            elif request.status != RequestStatus.RUNNING:
                rate.cancel(request_id)
            else:
                continue
            del self._computing[request_id]

        for request_id in [it for it in scheduled if it in self._waiting]:
            prompt = self._waiting[request_id]
            request = prompt.request
            self._computing[request_id] = request, request.num_tokens
            rate.begin(now, request_id, request.num_tokens - request.num_computed_tokens)
            if prompt.wait:
                prompt.found, prompt.unchecked = prompt.wait.hits(), prompt.wait.on_gpu()
            prompt.handover, prompt.is_handed_over = None, False
            self._end_wait(prompt)

    @contained()
    def promise(self, request: Any) -> dict[str, Any] | None:
        """The `kv_transfer_params` for the reply to a finished request."""
        params = request.kv_transfer_params or {}
        will_store = self.spec.access_mode.can_write and not HOOKS.failure
        if not (params.get("do_remote_decode") and request.num_output_tokens and will_store):
            return None
        limit = get_max_offload_tokens(params)
        tokens = request.num_prompt_tokens if limit is None else min(request.num_prompt_tokens, limit)
        return promise(tokens, self.keys.prefix(request.request_id), is_failing=self._stores.are_failing)

    # The calls of vLLM's own scheduler for offloading.

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        if prompt := self._prompts.get(req_context.req_id):
            is_allowed = req_context.load_tier_filter.allows(Medium.STORAGE, Locality.REMOTE)
            prompt.may_load = is_allowed and self.spec.access_mode.can_read
        return RequestOffloadingContext(OffloadPolicy.REQUEST_LEVEL)

    @contained(lambda *_: LookupResult.MISS)
    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        prompt = self._prompts[req_context.req_id]
        wait = prompt.wait
        if HOOKS.failure or wait is None or wait.is_late or not prompt.may_load:
            return LookupResult.MISS
        if key not in wait.answers:
            self._lookups.ask(wait, wait.prefix, [key])
        result = wait.answers[key].result
        if result is LookupResult.HIT and self._has_events:
            prompt.walked.add(key)
        return result

    def commit_hits(self, keys: Collection[OffloadKey], req_context: ReqContext) -> dict[OffloadKey, Any] | None:
        """The lookups have locked the hits already."""
        return dict.fromkeys(keys, CacheHitSource.EXTERNAL_UNSPECIFIED) or None

    # The ranks refuse a job without names, and vLLM then computes its tokens.
    @contained(lambda *_: Names([]))
    def prepare_load(self, keys: Collection[OffloadKey], req_context: ReqContext) -> Names:
        wait = self._prompts[req_context.req_id].wait
        if wait is None:
            # A cache reset has come between the walk and this call.
            return Names([])
        self.keys.holds_kv = True
        wait.loaded.update(keys)
        self._admission.start_load(req_context.req_id, list(keys))
        return Names([wait.prefix + key for key in keys], wait.load_seconds)

    @contained(lambda *_, **__: PrepareStoreOutput([], Names([]), []))
    def prepare_store(
        self, keys: Collection[OffloadKey], req_context: ReqContext, *, trigger: StoreTrigger, drain: bool = False
    ) -> PrepareStoreOutput:
        if HOOKS.failure:
            return PrepareStoreOutput([], Names([]), [])
        self.keys.holds_kv = True
        prompt, prefix = self._prompts[req_context.req_id], self.keys.prefix(req_context.req_id)
        stored, retried = self._stores.select(prompt, prefix, keys, may_retry=trigger is StoreTrigger.ON_COMPUTE)
        self._is_postponing |= drain and bool(retried)
        return PrepareStoreOutput(stored, Names([prefix + key for key in stored]), [], retried)

    @contained()
    def on_request_finished(self, req_context: ReqContext) -> None:
        if prompt := self._prompts.pop(req_context.req_id, None):
            self._forget_tokens(prompt.walked)
            self._end_wait(prompt)
            self._stores.release(prompt)

    @contained(lambda manager, _context: manager._is_busy)
    def on_schedule_end(self, context: ScheduleEndContext) -> bool:
        self._has_postponed, self._is_postponing = self._is_postponing, False
        self._admission.end_step()
        self._stores.end_step()
        self._lookups.send()
        return self._is_busy

    def on_step_end(self, context: StepEndContext) -> StepResult:
        self._poll()
        for transfer in context.transfers:
            (self._finish_load if transfer.trigger is None else self._finish_store)(transfer)
        events, self._events = self._events, []
        return StepResult(self._is_busy, events, self._counters.take())

    @contained()
    def reset_cache(self) -> None:
        """Quarry keeps its chunks, because their names contain the weights."""
        self._admission.reset()
        self._stores.reset()
        self._has_postponed = False
        for prompt in self._prompts.values():
            self._end_wait(prompt)
            self._stores.release(prompt)
            prompt.found = set()

    @contained()
    def shutdown(self) -> None:
        self.client.close()

    @property
    def _is_busy(self) -> bool:
        """Keeps an idle engine stepping, also so that the late hits of an aborted request are unlocked."""
        return self._running_lookups > 0 or self._has_postponed

    @property
    def _has_events(self) -> bool:
        return bool(self.spec.kv_events_config.enable_kv_cache_events)

    def _submit(self, job: Job, finish: Callable[[Outcome], None]) -> None:
        self._queue.submit(job, finish)
        self._running_lookups += 1

    @contained()
    def _poll(self) -> None:
        if self._running_lookups:
            for finish, outcome in self._queue.drain():
                self._running_lookups -= 1
                self._counters.mark_changed()
                self._finish_lookup(finish, outcome)

    @contained()
    def _finish_lookup(self, finish: Callable[[Outcome], None], outcome: Outcome) -> None:
        finish(outcome)

    @contained()
    def _finish_load(self, transfer: CompletedTransfer) -> None:
        request_id = transfer.req_context.req_id
        self._admission.end_load(request_id)
        if transfer.success:
            self._loaded_values += len(transfer.keys) * self._shards
        prompt = self._prompts.get(request_id)
        if prompt is None or (wait := prompt.wait) is None:
            return

        if transfer.success:
            self._stores.note_present(wait.prefix + key for key in transfer.keys)
        else:
            # vLLM lets this request load nothing more. It stores the chunks again, in case they are lost.
            prompt.may_load = False
            wait.turn_into_misses(transfer.keys)
        self._lookups.unlock(wait.answers[key] for key in transfer.keys if key in wait.answers)

    @contained()
    def _finish_store(self, transfer: CompletedTransfer) -> None:
        keys, context = list(transfer.keys), transfer.req_context
        self._stores.finish(keys, is_stored=transfer.success)
        if transfer.success and self._has_events:
            positions = list(map(context.get_offload_key_position, keys))
            self._events.append(
                OffloadingEvent(
                    keys, Medium.STORAGE, False, Locality.REMOTE, req_id=context.req_id, positions=positions
                )
            )
        self._forget_tokens(keys)

    def _forget_tokens(self, keys: Collection[OffloadKey]) -> None:
        """vLLM keeps the tokens of each chunk that it stores or finds, until its own CPU tier evicts the chunk."""
        if keys and self._has_events:
            self._events.append(OffloadingEvent(list(keys), Medium.CPU, removed=True, metadata_only=True))

    def _end_wait(self, prompt: Prompt) -> None:
        wait, prompt.wait = prompt.wait, None
        if wait is None:
            return
        del self._waiting[prompt.request.request_id]
        if wait.answers:
            for cause, chunks in unused_hits(wait, is_running=prompt.request.status == RequestStatus.RUNNING).items():
                self._count_unused(cause, chunks * self._shards)
            self._lookups.release(wait.answers.values())

    def _count_unused(self, cause: UnusedCause, values: int) -> None:
        self._unused.count(cause, values, lambda: self._loaded_values)
        self._counters.mark_changed()

    def _give_up(self, request: Any) -> bool:
        """Lets a request go on without any further lookup."""
        if prompt := self._prompts.get(request.request_id):
            prompt.may_load = False
        return True
