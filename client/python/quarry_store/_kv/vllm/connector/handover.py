"""Hands a prompt from a prefill server to a decode server. It calls nothing, and time is an argument.

The prefill server replies before its stores have ended. Its reply therefore promises the tokens, in the field that a
proxy copies into the decode request. For the decoder, a miss among them means "not yet", unless the reply also says
that the prefill server's stores are failing.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

Result: TypeAlias = Literal["complete", "timeout", "error", "other_keys"]

_TOKENS, _KEYS, _FAILING = "quarry_tokens", "quarry_keys", "quarry_failing"
_RETRY_SECONDS_MIN = 0.002
_RETRY_SECONDS_MAX = 0.1


def promise(tokens: int, prefix: bytes, *, is_failing: bool) -> dict[str, Any]:
    """The `kv_transfer_params` of a prefill server's reply. `prefix` starts the names of the request's chunks."""
    return {_TOKENS: tokens, _KEYS: _label(prefix), _FAILING: is_failing}


@dataclass
class Handover:
    """The decoder's wait for the first `tokens` of its prompt."""

    tokens: int
    label: object
    is_failing: bool
    """Whether the prefill server's recent stores have failed, so that these probably will too."""
    found_chunks: int = 0
    progressed_at: float | None = None
    """When a search has last found more chunks than the one before."""
    retry_at: float | None = None
    """When to search again. None while a search runs."""

    @staticmethod
    def of(params: Mapping[str, Any]) -> "Handover | None":
        tokens = params.get(_TOKENS)
        if type(tokens) is not int or tokens <= 0:
            return None
        return Handover(tokens, params.get(_KEYS), params.get(_FAILING) is True)

    def has_keys(self, prefix: bytes) -> bool:
        """Whether the prefill server has stored under this prefix. Otherwise no wait can help."""
        return self.label in (None, _label(prefix))

    def keeps_waiting(self, now: float, found_chunks: int, limit: float) -> bool:
        """Takes a search that fell short. `limit` starts anew with each chunk, so that it scales with the prompt."""
        if self.progressed_at is None or found_chunks > self.found_chunks:
            self.progressed_at, self.found_chunks = now, found_chunks
        stalled = now - self.progressed_at
        self.retry_at = now + min(max(stalled / 4, _RETRY_SECONDS_MIN), _RETRY_SECONDS_MAX)
        return stalled < limit


def _label(prefix: bytes) -> str:
    return prefix[-6:].hex()
