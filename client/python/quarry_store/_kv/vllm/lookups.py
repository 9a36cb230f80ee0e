"""The lookups of vLLM's requests. Requests that need the same chunk share one answer and its lock.

The connector and the tier share this file.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress

from vllm.v1.kv_offload.base import LookupResult, OffloadKey

from ..._core.unused import UnusedCause
from ...blocks import BlockClient, Job, Outcome

# The client asks for this many at a time. In a larger job, the first request would wait for the answers of all.
_JOB_VALUES_MAX = 2048


@dataclass(slots=True, eq=False)
class Answer:
    name: bytes
    sent_at: float | None = None
    result: LookupResult = LookupResult.RETRY
    users: int = 0
    is_locked: bool = False
    has_failed: bool = False
    """Whether it is a miss because of an error."""


@dataclass(kw_only=True, eq=False)
class Asker:
    """The answers that one request holds."""

    answers: dict[OffloadKey, Answer] = field(default_factory=dict)
    awaited: list[Answer] = field(default_factory=list)

    def unfinished_answer(self) -> Answer | None:
        while self.awaited and self.awaited[-1].result is not LookupResult.RETRY:
            self.awaited.pop()
        return self.awaited[-1] if self.awaited else None

    def is_lookup_late(self, now: float, computing: float | None, extra_wait: float) -> bool:
        """A lookup may take half of the time of computing, which leaves the other half for the load."""
        answer = self.unfinished_answer()
        if answer is None or answer.sent_at is None or computing is None:
            return False
        return now - answer.sent_at > computing / 2 + extra_wait

    def turn_into_misses(self, keys: Iterable[OffloadKey]) -> None:
        """Affects all requests that share the answers, so that a failed load is not repeated."""
        for key in keys:
            if key in self.answers:
                self.answers[key].result = LookupResult.MISS


class Lookups:
    """`submit` starts a job, and later calls the function with its outcome.

    A chunk consists of one value for each of `shards`, which end its name. It is a hit only if all of them exist.
    """

    def __init__(
        self,
        client: BlockClient,
        submit: Callable[[Job, Callable[[Outcome], None]], None],
        count_unused: Callable[[UnusedCause, int], None],
        shards: Sequence[bytes] = (b"",),
    ) -> None:
        self._client = client
        self._submit = submit
        self._count_unused = count_unused
        self._shards = shards
        self._unsent: list[Answer] = []
        # A miss is not shared with later requests, because another server may store the chunk meanwhile.
        self._shared: dict[bytes, Answer] = {}

    def ask(self, asker: Asker, prefix: bytes, keys: Iterable[OffloadKey]) -> None:
        """Gives `asker` the answers that it lacks, and must release. A new one is RETRY until its lookup ends."""
        for key in keys:
            if key in asker.answers:
                continue
            name = prefix + key
            answer = self._shared.get(name)
            if answer is None or answer.result is LookupResult.MISS:
                answer = self._shared[name] = Answer(name)
                self._unsent.append(answer)
            answer.users += 1
            asker.answers[key] = answer
            asker.awaited.append(answer)

    def send(self) -> None:
        """Starts the lookups of the new answers."""
        chunks = max(_JOB_VALUES_MAX // len(self._shards), 1)
        while batch := self._unsent[:chunks]:
            del self._unsent[:chunks]
            now = time.monotonic()
            for answer in batch:
                answer.sent_at = now

            try:
                self._submit(self._client.lookup(self._values(batch)), partial(self._finish, batch))
            except Exception:
                for answer in batch + self._unsent:
                    answer.result, answer.has_failed = LookupResult.MISS, True
                self._unsent.clear()
                raise

    def release(self, answers: Iterable[Answer]) -> None:
        unused = []
        for answer in answers:
            answer.users -= 1
            if answer.users == 0:
                unused.append(answer)
                if self._shared.get(answer.name) is answer:
                    del self._shared[answer.name]
        self.unlock(unused)

    def unlock(self, answers: Iterable[Answer]) -> None:
        """The answers stay hits. A load of an unlocked chunk looks it up itself."""
        locked = [it for it in answers if it.is_locked]
        for answer in locked:
            answer.is_locked = False
        if locked:
            self._client.unlock(self._values(locked))

    def _finish(self, batch: list[Answer], outcome: Outcome) -> None:
        count, incomplete = len(self._shards), []
        for index, answer in enumerate(batch):
            found = outcome.ok[index * count : (index + 1) * count]
            answer.is_locked = all(found)
            answer.result = LookupResult.HIT if answer.is_locked else LookupResult.MISS
            if not answer.is_locked:
                answer.has_failed = outcome.error is not None
                incomplete += [answer.name + shard for shard in compress(self._shards, found)]

        if incomplete:
            self._client.unlock(incomplete)
        abandoned = [it for it in batch if it.is_locked and it.users == 0]
        self._count_unused("late", len(abandoned) * count)
        self.unlock(abandoned)

    def _values(self, answers: Iterable[Answer]) -> list[bytes]:
        return [answer.name + shard for answer in answers for shard in self._shards]
