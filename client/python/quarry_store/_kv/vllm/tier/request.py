"""What the tier knows about one of vLLM's waiting requests."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from ...._core.unused import UnusedCause
from ..compat import LookupResult, OffloadKey, ReqContext
from ..lookups import Asker
from ..search import Search
from .tiering import Prompt


@dataclass
class Plan:
    """The way to a request's hit. It starts anew when the request's hit on the GPU changes."""

    prompt: Prompt
    search: Search
    absent: list[OffloadKey] | None = None
    """The chunks of the search's piece that the CPU tier lacks. None until that is checked."""
    is_asked: bool = False
    """Whether those have been looked up."""
    remote: dict[OffloadKey, int] = field(default_factory=dict)
    """The chunks of the hit that must come from Quarry, each with its first token."""
    held: set[OffloadKey] | None = None
    """The chunks for which the hit holds room. None until it is admitted."""
    overtaken_chunks: int = 0
    """The size of the later hits that were admitted while this one waited for room."""
    stuck_since: float | None = None
    """Since when it waits for room that no other hit is about to free."""


@dataclass(eq=False)
class Request(Asker):
    context: ReqContext
    plan: Plan | None = None
    """None for a request that reaches the tier without the connector, as that of a peer does."""
    loads: Counter[OffloadKey] = field(default_factory=Counter)
    """How often each chunk was loaded."""
    is_late: bool = False
    """Whether it is to be computed without waiting for Quarry. Each step decides that anew."""
    loss: UnusedCause = "declined"
    """The cause to count if it does not use its whole hit."""

    def fail_load(self, keys: Iterable[OffloadKey]) -> None:
        self.loss = "load_failed"
        self.turn_into_misses(keys)

    def unused_hits(self) -> Counter[UnusedCause]:
        """Counts the chunks that Quarry has found in vain. Call it when the request starts to run, or ends before."""
        unused: Counter[UnusedCause] = Counter()
        if self.plan is None:
            return unused

        prompt, search = self.plan.prompt, self.plan.search
        for key, answer in self.answers.items():
            if answer.result is not LookupResult.HIT:
                continue
            # vLLM always computes the last token.
            end = self.context.get_offload_key_position(key)
            if end is None or end <= prompt.request.num_computed_tokens + 1:
                continue
            if not prompt.is_running:
                unused["aborted"] += 1
            elif end > search.end:
                unused["gap"] += 1
            else:
                unused["late" if self.is_late else self.loss] += 1
        return unused
