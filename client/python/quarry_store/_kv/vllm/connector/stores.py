"""Decides which of the chunks that vLLM offers the ranks store.

vLLM offers every chunk of every request. Those that the request has computed are stored. Those from the GPU's cache
are first looked up, which marks them as used and spares their copy. One mechanism thus refreshes a conversation's
beginning, and repeats a store that has failed.
"""

import time
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from vllm.v1.kv_offload.base import LookupResult, OffloadKey, get_offload_group_idx

from ...recent import REFRESH_SECONDS, RecentNames
from ..lookups import Asker, Lookups
from ..search import STEP_SEARCH_CHUNKS
from .prompt import Prompt

# One failed store says little about the next.
_FAILURES_MIN = 2


class Stores:
    """`config` is vLLM's `SchedulerOffloadConfig`."""

    def __init__(self, config: Any, lookups: Lookups) -> None:
        self._lookups = lookups
        # vLLM offers a recurrent state only once, so its store cannot wait for a lookup.
        self._recurrent_groups = {it.group_idx for it in config.kv_group_configs if it.requires_cow_source}
        self._recent = RecentNames(REFRESH_SECONDS)
        self._running: dict[OffloadKey, bytes] = {}
        self._asked_chunks = 0
        self._failures_in_a_row = 0

    @property
    def are_failing(self) -> bool:
        return self._failures_in_a_row >= _FAILURES_MIN

    def select(
        self, prompt: Prompt, prefix: bytes, offered: Collection[OffloadKey], *, may_retry: bool
    ) -> tuple[list[OffloadKey], list[OffloadKey]]:
        """Returns the keys to store now, and those that vLLM must offer again."""
        now = time.monotonic()
        new = [key for key in offered if key not in prompt.found and key not in self._running]
        lacking = self._recent.lacking(now, [prefix + key for key in new])
        due = [key for key in new if prefix + key in lacking]

        unchecked = [key for key in due if key in prompt.unchecked] if may_retry else []
        if self._recurrent_groups:
            unchecked = [key for key in unchecked if get_offload_group_idx(key) not in self._recurrent_groups]
        if unchecked and not self._are_answered(prompt.checks, prefix, unchecked):
            # vLLM takes a group's chunks in order, so the new ones wait for the check of those before them.
            return [], list(offered)

        answers = [prompt.checks.answers[key] for key in unchecked]
        self._recent.add(now, (it.name for it in answers if it.result is LookupResult.HIT))
        # A store would fail as its lookup has.
        skipped = {it.name for it in answers if it.result is LookupResult.HIT or it.has_failed}
        if may_retry:
            self.release(prompt)

        stored = [key for key in due if prefix + key not in skipped]
        self._running.update((key, prefix + key) for key in stored)
        return stored, []

    def finish(self, keys: Iterable[OffloadKey], *, is_stored: bool) -> None:
        names = [self._running.pop(key) for key in keys if key in self._running]
        self._failures_in_a_row = 0 if is_stored else self._failures_in_a_row + 1
        if is_stored:
            self.note_present(names)

    def note_present(self, names: Iterable[bytes]) -> None:
        self._recent.add(time.monotonic(), names)

    def release(self, prompt: Prompt) -> None:
        if prompt.checks.answers:
            self._lookups.release(prompt.checks.answers.values())
            prompt.checks = Asker()

    def end_step(self) -> None:
        self._asked_chunks = 0

    def reset(self) -> None:
        """vLLM has forgotten its jobs, and reports none of them."""
        self._running.clear()

    def _are_answered(self, checks: Asker, prefix: bytes, keys: Sequence[OffloadKey]) -> bool:
        if unasked := [key for key in keys if key not in checks.answers]:
            if self._asked_chunks >= STEP_SEARCH_CHUNKS:
                return False
            self._asked_chunks += len(unasked)
            self._lookups.ask(checks, prefix, unasked)
        return checks.unfinished_answer() is None
