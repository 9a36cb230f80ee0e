"""Decides in each scheduler step which of vLLM's waiting requests go on, and which wait for their hit (decision 0106).

    search -> wait for room in the CPU tier -> load -> vLLM copies the hit to the GPU

A miss goes on after its first lookup. Hits get room in the scheduler's order, but shorter ones may overtake a hit by
its own size. At any stage, a request goes on without Quarry if computing would give its first token sooner.
"""

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import Enum, auto

from ...pace import ComputeRate, LoadRate
from ..compat import LookupResult, OffloadKey
from ..search import HEAD_CHUNKS, STEP_SEARCH_CHUNKS, STEP_WALK_CHUNKS, Search
from .request import Plan, Request
from .room import Room
from .tiering import Connector, Defer, Prompt, Walk

# Long hits are looked up only this many CPU tiers ahead, because their locks keep the cluster from evicting.
_LOOKAHEAD_TIERS = 2
# The wait for room that stores occupy, until the engine's speed is known.
_STUCK_SECONDS = 1.0


class _Wait(Enum):
    LOOKUP = auto()
    TURN = auto()
    ROOM = auto()
    LOAD = auto()
    # A load would take longer than computing.
    SLOW = auto()


@dataclass
class _Step:
    seen: set[str] = field(default_factory=set)
    searched_chunks: int = 0
    walked_chunks: int = 0
    deferred_tokens: int = 0
    """Without a store, the next request would wait for the computation of these."""
    deferred_chunks: int = 0
    blocked: list[Plan] = field(default_factory=list)
    """The hits that have found no room."""


class Admission:
    """`ask` looks keys up for a request. `extra_wait` is the time by which a hit may be slower than computing."""

    def __init__(
        self,
        connector: Connector,
        room: Room,
        ask: Callable[[Request, Collection[OffloadKey]], None],
        chunk_bytes: int,
        extra_wait: float,
    ) -> None:
        self._connector = connector
        self._room = room
        self._ask = ask
        self._chunk_bytes = chunk_bytes
        self._extra_wait = extra_wait
        self._step = _Step()
        self._may_prefetch = True
        self._admitted: dict[str, Plan] = {}
        self.loading: set[OffloadKey] = set()
        """The chunks of the running loads."""
        self.compute_rate = ComputeRate()
        self.load_rate = LoadRate()

    def decide(self, request: Request, prompt: Prompt) -> Walk | Defer:
        self._may_prefetch = True
        if request.plan is None or request.plan.search.wanted != prompt.wanted:
            self.release(request.context.req_id)
            request.plan = Plan(prompt, Search(prompt.groups, prompt.wanted))
        plan = request.plan
        self._step.seen.add(request.context.req_id)

        wait = self._advance(request, plan)
        if wait is None and plan.held is None and self._connector.absent(plan.search.found):
            # The CPU tier has lost chunks since the search, so the hit needs a load and room after all.
            request.plan = None
            return self.decide(request, prompt)
        if wait is _Wait.ROOM and self._is_stuck(plan):
            self._take_room(request, plan)
            wait = None

        request.is_late = wait is _Wait.SLOW or (wait is _Wait.LOOKUP and self._is_lookup_late(request, plan))
        if request.is_late:
            return self._walk_without_loads(plan)
        if wait is not None:
            self._defer(plan, wait)
            return Defer()

        self._room.pin(plan.held or ())
        self._step.walked_chunks += plan.search.spanned_chunks
        return Walk(prompt.limit)

    def end_step(self, requests: Collection[Request]) -> None:
        """Advances the requests that the scheduler has not reached, so that their hits load while the GPU is busy."""
        try:
            for request in requests:
                if self._may_prefetch and request.plan and request.context.req_id not in self._step.seen:
                    self._prefetch(request, request.plan)
        finally:
            self._step = _Step()

    def prepare_reset(self) -> None:
        """Starts no load until the scheduler asks again. If it is paused for an update, no old KV may return."""
        self._may_prefetch = False
        self._room.unpin_all()

    def start_loading(self, request: Request, keys: Collection[OffloadKey]) -> None:
        """vLLM's walk may have added chunks to the hit, such as an earlier window. They hold room too."""
        self.loading.update(keys)
        if (plan := request.plan) is None:
            return
        if plan.held is None:
            plan.held = set()
            self._admitted[request.context.req_id] = plan
        self._room.hold(set(keys) - plan.held)
        plan.held.update(keys)

    def release(self, request_id: str) -> None:
        """Frees the room that the request holds."""
        if plan := self._admitted.pop(request_id, None):
            held, plan.held = plan.held, None
            self._room.release(held or ())

    def _prefetch(self, request: Request, plan: Plan) -> None:
        plan.stuck_since = None
        if self._step.blocked or plan.held is not None or not plan.prompt.is_waiting:
            return
        if wait := self._advance(request, plan):
            self._defer(plan, wait)
        elif self._connector.absent(plan.remote):
            self._connector.start_load(plan.prompt)

    def _advance(self, request: Request, plan: Plan) -> _Wait | None:
        """Takes a request as far as it can go now. Returns None if vLLM's walk is next."""
        if wait := self._search(request, plan):
            return wait
        if request.unfinished_answer():
            return _Wait.LOOKUP

        if loading := self.loading & (plan.held or plan.search.found.keys()):
            return _Wait.SLOW if self._is_slow(plan, loading) else _Wait.LOAD

        # vLLM serves a miss, or a hit in its CPU tier, without Quarry.
        needs_room = plan.held is None and bool(plan.remote)
        if needs_room and self._is_slow(plan, plan.remote):
            return _Wait.SLOW
        if needs_room and not self._has_room(plan):
            return _Wait.ROOM
        if plan.search.spanned_chunks and self._step.walked_chunks >= STEP_WALK_CHUNKS:
            return _Wait.TURN
        if needs_room:
            self._admit(request, plan)
        return None

    def _search(self, request: Request, plan: Plan) -> _Wait | None:
        search, step = plan.search, self._step
        while search.piece:
            is_long = len(search.piece) > HEAD_CHUNKS
            if plan.absent is None:
                if is_long and step.searched_chunks >= STEP_SEARCH_CHUNKS:
                    return _Wait.TURN
                step.searched_chunks += len(search.piece)
                plan.absent = self._connector.absent(search.piece)

            if plan.absent and not plan.is_asked:
                if is_long and step.deferred_chunks >= _LOOKAHEAD_TIERS * self._room.limit:
                    return _Wait.TURN
                self._ask(request, plan.absent)
                plan.is_asked = True
            if plan.absent and request.unfinished_answer():
                return _Wait.LOOKUP

            search.record({key for key in plan.absent if request.answers[key].result is LookupResult.MISS})
            plan.remote.update((key, search.found[key]) for key in plan.absent if key in search.found)
            plan.absent, plan.is_asked = None, False
        return None

    def _defer(self, plan: Plan, wait: _Wait) -> None:
        self._step.deferred_tokens += len(plan.prompt.wanted)
        # An unanswered head may yet be a miss.
        if plan.search.found:
            self._step.deferred_chunks += len(plan.search.found) + len(plan.search.piece)
        if wait is _Wait.ROOM:
            self._step.blocked.append(plan)

    def _has_room(self, plan: Plan) -> bool:
        size = len(plan.search.found)
        may_overtake = all(it.overtaken_chunks + size <= len(it.search.found) for it in self._step.blocked)
        return may_overtake and self._room.fits(plan.search.found)

    def _admit(self, request: Request, plan: Plan) -> None:
        plan.held = set(plan.search.found)
        self._admitted[request.context.req_id] = plan
        self._room.hold(plan.held)
        if len(plan.held) > self._room.limit:
            request.loss = "no_room"
        for earlier in self._step.blocked:
            earlier.overtaken_chunks += len(plan.held)

    def _is_stuck(self, plan: Plan) -> bool:
        """Whether the first hit in line has waited too long for room that is not about to become free."""
        is_moving = (name in self._step.seen or not it.prompt.is_waiting for name, it in self._admitted.items())
        if self._step.blocked or self.loading or any(is_moving):
            plan.stuck_since = None
            return False

        if plan.stuck_since is None:
            plan.stuck_since = time.monotonic()
        computing = self.compute_rate.seconds(len(plan.prompt.wanted))
        limit = _STUCK_SECONDS if computing is None else computing / 2
        return time.monotonic() - plan.stuck_since > limit + self._extra_wait

    def _take_room(self, request: Request, plan: Plan) -> None:
        """Admits a hit with the room that there is, including that of hits which the scheduler does not reach."""
        for other in list(self._admitted):
            self.release(other)
        self._admit(request, plan)
        request.loss = "no_room"

    def _is_slow(self, plan: Plan, keys: Collection[OffloadKey]) -> bool:
        """Whether computing the hit from the first of `keys` on would be faster than loading them."""
        first_token = min(plan.search.found.get(key, plan.prompt.wanted.start) for key in keys)
        computing = self.compute_rate.seconds(plan.search.end - first_token)
        if computing is None:
            return False
        return self.load_rate.exceeds(time.monotonic(), len(keys) * self._chunk_bytes, computing + self._extra_wait)

    def _is_lookup_late(self, request: Request, plan: Plan) -> bool:
        computing = self.compute_rate.seconds(self._step.deferred_tokens + len(plan.prompt.wanted))
        return request.is_lookup_late(time.monotonic(), computing, self._extra_wait)

    def _walk_without_loads(self, plan: Plan) -> Walk:
        """vLLM would wait for any chunk that is being loaded, so the hit must end before the first of them."""
        start = plan.prompt.wanted.start
        chunks = plan.search.found | plan.search.piece
        if loading := self.loading & (chunks.keys() | (plan.held or set())):
            return Walk(max(min(chunks.get(key, start) for key in loading) - start, 0))
        return Walk(plan.prompt.limit)
