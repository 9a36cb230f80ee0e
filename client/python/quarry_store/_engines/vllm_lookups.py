"""The lookups of vLLM's waiting requests. Requests that need the same chunk share one answer and its lock."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from ..blocks import BlockClient, Job, Outcome
from .vllm_compat import LookupResult

_JOB_KEYS_MAX = 2048


@dataclass(slots=True, eq=False)
class Answer:
    name: bytes
    sent_at: float | None = None
    result: LookupResult = LookupResult.RETRY
    users: int = 0
    is_locked: bool = False


class Lookups:
    """`submit` starts a job, and later calls the function with its outcome."""

    def __init__(self, client: BlockClient, submit: Callable[[Job, Callable[[Outcome], None]], None]) -> None:
        self._client = client
        self._submit = submit
        self._unsent: list[Answer] = []
        # A miss is not shared with later requests, because another server may store the chunk meanwhile.
        self._shared: dict[bytes, Answer] = {}

    def ask(self, names: Iterable[bytes]) -> list[Answer]:
        """Returns one answer per name, which the caller must release. A new one is RETRY until its lookup ends."""
        answers = []
        for name in names:
            answer = self._shared.get(name)
            if answer is None or answer.result is LookupResult.MISS:
                answer = self._shared[name] = Answer(name)
                self._unsent.append(answer)
            answer.users += 1
            answers.append(answer)
        return answers

    def send(self) -> None:
        """Starts the lookups of the new answers."""
        while batch := self._unsent[:_JOB_KEYS_MAX]:
            del self._unsent[:_JOB_KEYS_MAX]
            now = time.monotonic()
            for answer in batch:
                answer.sent_at = now

            try:
                self._submit(self._client.lookup([it.name for it in batch]), partial(self._finish, batch))
            except Exception:
                self._finish(batch, Outcome([False] * len(batch), None))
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
            self._client.unlock([it.name for it in locked])

    def _finish(self, batch: list[Answer], outcome: Outcome) -> None:
        for answer, is_found in zip(batch, outcome.ok, strict=True):
            answer.result = LookupResult.HIT if is_found else LookupResult.MISS
            answer.is_locked = is_found

        abandoned = [it for it in batch if it.is_locked and it.users == 0]
        self._client.count_unused("late", len(abandoned))
        self.unlock(abandoned)
