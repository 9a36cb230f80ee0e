"""Decides in each scheduler step which of vLLM's waiting requests go on, and which wait for their hit.

    search -> wait for the handover -> wait for room in the pools -> vLLM's walk -> the ranks load

A miss goes on after its first lookup. A load holds blocks on the GPU, so only as many start as keep the pools busy.
The ranks decide whether a load is too slow, because they see its bytes arrive.
"""

import logging
import time
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, get_args

from vllm.v1.kv_offload.base import LookupResult, OffloadKey

from ...._core.logs import log_aside
from ...._core.unused import UnusedCause
from ...pace import ComputeRate
from ..lookups import Lookups
from ..search import HEAD_CHUNKS, STEP_SEARCH_CHUNKS, STEP_WALK_CHUNKS, Search
from .handover import Result
from .metrics import HANDOVERS, Counters
from .prompt import Prompt, Wait
from .settings import Settings

_HEAD_CHUNKS_MIN = 8
# One hit loads while the next one's pieces wait for its rows.
_LOADS_MIN = 2
# Long hits are looked up only this many pools ahead, because their locks keep the cluster from evicting.
_LOOKAHEAD_POOLS = 8
_WARNING_INTERVAL = 60.0
_ADVICE: dict[Result, str] = {
    "timeout": "its chunks did not arrive in time. If the prefill server logs no error, raise handover_wait",
    "error": "a lookup or the prefill server's stores have failed. Both servers' logs have the cause",
    "other_keys": "the prefill server has other keys. Compare the servers' lines with 'sharing as'",
}


@dataclass
class _Step:
    searched_chunks: int = 0
    walked_chunks: int = 0
    deferred_tokens: int = 0
    """Without a store, the next request would wait for the computation of these."""
    deferred_chunks: int = 0


class Admission:
    """`config` is vLLM's `SchedulerOffloadConfig`. A chunk has `shards` values, and each pool `pool_rows` chunks."""

    def __init__(
        self, settings: Settings, config: Any, lookups: Lookups, counters: Counters, shards: int, pool_rows: int
    ) -> None:
        self._settings = settings
        self._config = config
        self._lookups = lookups
        self._counters = counters
        for result in get_args(Result):
            counters.add(HANDOVERS, result, amount=0)
        self._pool_rows = pool_rows
        self._head_chunks = max(HEAD_CHUNKS // shards, _HEAD_CHUNKS_MIN)
        self._chunk_tokens: int = max(it.tokens_per_chunk for it in config.kv_group_configs)
        self._step = _Step()
        self._loads: dict[str, Collection[OffloadKey]] = {}
        self._loading: Counter[OffloadKey] = Counter()
        self._warned_at: float | None = None
        self.compute_rate = ComputeRate()

    def may_walk(self, prompt: Prompt, wait: Wait) -> bool:
        """Takes a request as far as it can go now. Deferring it here spares vLLM's walk over all its keys."""
        if not prompt.may_load:
            return True

        search = self._search(prompt, wait)
        if wait.unfinished_answer():
            computing = self.compute_rate.seconds(self._step.deferred_tokens + len(search.wanted))
            is_late = wait.is_lookup_late(time.monotonic(), computing, self._settings.extra_wait)
            wait.is_late = is_late and prompt.handover is None
            is_ready = wait.is_late
        else:
            wait.is_late = False
            is_ready = not search.piece and self._is_ready(prompt, wait, search)

        if is_ready:
            self._step.walked_chunks += search.spanned_chunks
        else:
            self._step.deferred_tokens += len(search.wanted)
            # An unanswered head may yet be a miss.
            self._step.deferred_chunks += len(search.found) + len(search.piece) if search.found else 0
        return is_ready

    def accepts(self, prompt: Prompt, wait: Wait, tokens: int) -> bool:
        """Whether the request goes on with the `tokens` that vLLM's walk has found."""
        if wait.is_late or not prompt.may_load:
            return True
        if self._awaits_handover(prompt, wait, wait.start + tokens):
            return False
        if prompt.handover:
            self._end_handover(prompt, "complete")

        wait.has_hit = tokens > 0
        # A decode server must not stall its users with a prompt, however fast it could compute it.
        computing = None if prompt.is_handed_over else self.compute_rate.seconds(tokens)
        wait.load_seconds = None if computing is None else computing + self._settings.extra_wait
        return not wait.has_hit or self._has_room()

    def start_load(self, request_id: str, keys: Collection[OffloadKey]) -> None:
        self.end_load(request_id)
        self._loads[request_id] = keys
        self._loading.update(keys)

    def end_load(self, request_id: str) -> None:
        if keys := self._loads.pop(request_id, None):
            self._loading -= Counter(keys)

    def end_step(self) -> None:
        self._step = _Step()

    def reset(self) -> None:
        """vLLM has forgotten its jobs, and reports none of them."""
        self._loads.clear()
        self._loading.clear()

    def _search(self, prompt: Prompt, wait: Wait) -> Search:
        """Advances the search until it has ended, or must wait for a lookup or for its turn."""
        wanted, step = prompt.wanted(wait.start), self._step
        # vLLM loads no less than a chunk.
        wanted = wanted if len(wanted) >= self._chunk_tokens else range(wait.start, wait.start)
        if self._is_retry_due(prompt, wait) or wait.search is None or wait.search.wanted != wanted:
            groups = wait.groups if wanted else []
            wait.search, wait.is_asked = Search(groups, wanted, self._head_chunks), False

        search = wait.search
        while search.piece:
            if not wait.is_asked:
                is_far_ahead = step.deferred_chunks >= _LOOKAHEAD_POOLS * self._pool_rows
                if len(search.piece) > HEAD_CHUNKS and (is_far_ahead or step.searched_chunks >= STEP_SEARCH_CHUNKS):
                    break
                step.searched_chunks += len(search.piece)
                self._lookups.ask(wait, wait.prefix, search.piece)
                wait.is_asked = True
            if wait.unfinished_answer():
                break
            search.record({key for key in search.piece if wait.answers[key].result is LookupResult.MISS})
            wait.is_asked = False
        return search

    def _is_ready(self, prompt: Prompt, wait: Wait, search: Search) -> bool:
        if self._awaits_handover(prompt, wait, search.end if search.wanted else wait.start):
            return False
        if wait.has_hit or (search.found and search.end - wait.start >= self._chunk_tokens):
            # The chunks that another request is loading will be in the GPU's cache.
            if not self._has_room() or not self._loading.keys().isdisjoint(search.found):
                return False
            return self._step.walked_chunks < STEP_WALK_CHUNKS
        return True

    def _has_room(self) -> bool:
        return len(self._loads) < _LOADS_MIN or len(self._loading) < self._pool_rows

    def _awaits_handover(self, prompt: Prompt, wait: Wait, end: int) -> bool:
        """Whether a hit that reaches the token `end` lacks promised chunks that may still arrive."""
        handover, request = prompt.handover, prompt.request
        if handover is None:
            return False
        if handover.retry_at is not None:
            return True

        # vLLM computes the last token, and has keys only for hashed tokens.
        hashed = len(request.block_hashes) * self._config.tokens_per_hash
        due = min(handover.tokens, request.num_tokens - 1, prompt.wanted(wait.start).stop, hashed)
        due -= due % self._chunk_tokens
        if end >= due or due - wait.start < self._chunk_tokens:
            return False

        if not handover.has_keys(wait.prefix):
            self._end_handover(prompt, "other_keys")
        elif handover.is_failing or any(it.has_failed for it in wait.answers.values()):
            self._end_handover(prompt, "error")
        elif not handover.keeps_waiting(time.monotonic(), len(wait.hits()), self._settings.handover_wait):
            self._end_handover(prompt, "timeout")
        return prompt.handover is not None

    def _is_retry_due(self, prompt: Prompt, wait: Wait) -> bool:
        """If so, forgets the misses."""
        handover = prompt.handover
        if handover is None or handover.retry_at is None or time.monotonic() < handover.retry_at:
            return False
        handover.retry_at = None
        misses = [key for key, answer in wait.answers.items() if answer.result is LookupResult.MISS]
        self._lookups.release(map(wait.answers.pop, misses))
        return True

    def _end_handover(self, prompt: Prompt, result: Result) -> None:
        prompt.handover = None
        self._counters.add(HANDOVERS, result)
        if result in _ADVICE and (self._warned_at is None or time.monotonic() - self._warned_at > _WARNING_INTERVAL):
            self._warned_at = time.monotonic()
            log_aside(logging.WARNING, "Quarry could not hand a prompt over, so it is computed: %s.", _ADVICE[result])


def unused_hits(wait: Wait, *, is_running: bool) -> Counter[UnusedCause]:
    """Counts the chunks that were found and never loaded. The ranks count those whose load they give up."""
    unused: Counter[UnusedCause] = Counter()
    for key in wait.hits() - wait.loaded - wait.on_gpu():
        if not is_running:
            unused["aborted"] += 1
        elif wait.is_late:
            unused["late"] += 1
        else:
            unused["declined" if wait.search and key in wait.search.found else "gap"] += 1
    return unused
