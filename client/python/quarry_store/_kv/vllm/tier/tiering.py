"""The parts of vLLM's connector that the tier uses beyond the interface of a tier.

A tier sees one key at a time, and none that is on its way into the CPU tier. It could defer a request only by letting
vLLM walk over all of its keys in every step. `Connector.intercept` therefore puts a decision in front of that walk.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from ..compat import VLLM, LookupResult, OffloadKey, ReqContext, RequestStatus
from ..search import Group

Chunks: TypeAlias = Sequence[OffloadKey]


class Prompt:
    """A request as the connector sees it."""

    def __init__(self, status: Any, limit: int | None) -> None:
        self._status = status
        self.request = status.req
        self._tokens: int = status.req.num_tokens
        self.limit = limit
        """The most tokens that vLLM accepts from the connector, if it has a limit."""
        start: int = status.num_locally_computed_tokens
        ends = [start + tokens for tokens in (limit, status.max_load_tokens) if tokens is not None]
        self.wanted = range(start, min([self._tokens, *ends]))
        """The tokens that the GPU's cache lacks, and that may be loaded."""

    @property
    def context(self) -> ReqContext:
        return self._status.req_context if VLLM.is_before((0, 36)) else self._status.make_req_context()

    @property
    def groups(self) -> list[Group]:
        pairs = zip(self._status.group_states, self._status.config.kv_group_configs, strict=True)
        return [Group(state.offload_keys, it.tokens_per_chunk, it.sliding_window_size_in_chunks) for state, it in pairs]

    @property
    def is_waiting(self) -> bool:
        """False once the request has blocks on the GPU, or has ended."""
        return self.request.num_computed_tokens == 0 and not self.is_running and not self.request.is_finished()

    @property
    def uncomputed_tokens(self) -> int:
        return int(self._tokens - self.request.num_computed_tokens)

    @property
    def has_new_token(self) -> bool:
        return bool(self.request.num_tokens > self._tokens)

    @property
    def is_running(self) -> bool:
        return bool(self.request.status == RequestStatus.RUNNING)


@dataclass(frozen=True)
class Walk:
    """vLLM may look the request up, and take at most `limit` tokens if that is set."""

    limit: int | None


@dataclass(frozen=True)
class Defer:
    """vLLM skips the request in this step."""


class Connector:
    """vLLM's `OffloadingConnectorScheduler` and its CPU tier. The latter exists only after the tiers' construction."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._context = ReqContext(req_id="quarry")

    def intercept(self, decide: Callable[[Prompt], Walk | Defer]) -> None:
        """Calls `decide` whenever this connector is about to look a request up."""
        scheduler = self._scheduler
        walk, match = scheduler._lookup, scheduler.get_num_new_matched_tokens

        def walk_or_defer(req_status: Any, max_num_new_tokens: int | None = None, **options: Any) -> Any:
            scheduler.manager._maybe_process_finished_jobs()
            decision = decide(Prompt(req_status, max_num_new_tokens))
            return walk(req_status, decision.limit, **options) if isinstance(decision, Walk) else None

        def match_and_load(*arguments: Any, **options: Any) -> Any:
            result = match(*arguments, **options)
            # vLLM would start the load at the end of the step, after the step's stores have taken its room.
            scheduler.manager._flush_pending_promotions()
            return result

        scheduler._lookup, scheduler.get_num_new_matched_tokens = walk_or_defer, match_and_load

    def filter_offers(self, tier: object, select: Callable[[Chunks, ReqContext], Chunks]) -> None:
        """Lets `select` choose among the chunks of the CPU tier that vLLM is about to offer to `tier` again.

        Otherwise vLLM would pin and unpin every chunk of a popular document for each request.
        """
        manager = self._scheduler.manager
        offer = manager._cascade_existing_chunks_to_request_level_tiers
        alone = {manager.secondary_tiers.index(tier)}

        def offer_selected(keys: Chunks, req_context: ReqContext, request_level_tiers: set[int]) -> None:
            if request_level_tiers == alone:
                keys = select(keys, req_context)
            offer(keys, req_context, request_level_tiers)

        manager._cascade_existing_chunks_to_request_level_tiers = offer_selected

    def after_results(self, callback: Callable[[], None]) -> None:
        """Calls `callback` whenever vLLM has taken the results of its tiers' jobs.

        vLLM also takes them just before it evicts for a store, and calls no tier in between. Before 0.36, it does not
        protect the chunks that have just been loaded.
        """
        manager = self._scheduler.manager
        take = manager._process_finished_jobs

        def take_and_call(*arguments: Any, **options: Any) -> None:
            take(*arguments, **options)
            callback()

        manager._process_finished_jobs = take_and_call

    def start_load(self, prompt: Prompt) -> None:
        """Repeats the scheduler's last query about a waiting request, which vLLM allows at any time in a step."""
        self._scheduler.get_num_new_matched_tokens(prompt.request, prompt.wanted.start, prompt.limit)

    def free_chunks(self) -> int:
        """The chunks of the CPU tier that are empty or may be evicted."""
        return int(self._cpu._get_num_free_chunks() + self._cpu._num_evictable_cache_chunks)

    def absent(self, keys: Collection[OffloadKey]) -> list[OffloadKey]:
        """The keys that are neither in the CPU tier nor on their way there."""
        lookup = self._cpu.lookup
        return [key for key in keys if lookup(key, self._context) is LookupResult.MISS]

    def pin(self, keys: Collection[OffloadKey]) -> list[OffloadKey]:
        """Keeps the chunks that have arrived in the CPU tier from eviction, and returns their keys."""
        lookup = self._cpu.lookup
        ready = [key for key in keys if lookup(key, self._context) is LookupResult.HIT]
        self._cpu.prepare_read(ready, self._context)
        return ready

    def unpin(self, keys: Collection[OffloadKey]) -> None:
        self._cpu.complete_read(keys, self._context)

    @property
    def _cpu(self) -> Any:
        return self._scheduler.manager.primary_tier
