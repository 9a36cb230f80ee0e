"""What the scheduler's side of the connector knows about one of vLLM's requests."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from vllm.v1.kv_offload.base import LookupResult, OffloadKey, make_offload_key

from ..lookups import Asker
from ..search import Group, Search
from .handover import Handover


@dataclass(eq=False)
class Wait(Asker):
    """A request's way to its hit, from the scheduler's first query until it runs. A preemption starts another."""

    prefix: bytes
    """The start of the names that `answers` are about."""
    groups: list[Group]
    start: int = 0
    """The tokens in the GPU's cache."""
    search: Search | None = None
    is_asked: bool = False
    """Whether the search's piece has been looked up."""
    has_hit: bool = False
    """Whether vLLM's walk has found a hit. It may find one that the search has not, at an earlier window."""
    is_late: bool = False
    """Whether it is to be computed without waiting for Quarry. Each step decides that anew."""
    load_seconds: float | None = None
    """How long its load may take."""
    loaded: set[OffloadKey] = field(default_factory=set)
    """The chunks that the ranks were asked to load."""

    def hits(self) -> set[OffloadKey]:
        return {key for key, answer in self.answers.items() if answer.result is LookupResult.HIT}

    def on_gpu(self) -> set[OffloadKey]:
        """The chunks that the request has not computed itself, because the GPU's cache had them."""
        return {key for it in self.groups for key in it.keys[: self.start // it.chunk_tokens]}


@dataclass(eq=False)
class Prompt:
    request: Any
    may_load: bool = True
    handover: Handover | None = None
    """None once that wait is over."""
    is_handed_over: bool = False
    wait: Wait | None = None
    found: set[OffloadKey] = field(default_factory=set)
    """The chunks that Quarry had when the request began to run."""
    unchecked: set[OffloadKey] = field(default_factory=set)
    """The chunks from the GPU's cache. Quarry probably has them, so they are looked up before they are copied."""
    checks: Asker = field(default_factory=Asker)
    walked: set[OffloadKey] = field(default_factory=set)
    """The hits for whose events vLLM keeps tokens."""

    def groups(self, configs: Sequence[Any]) -> list[Group]:
        """`configs` are vLLM's `GroupOffloadConfig`s."""
        groups = []
        for it in configs:
            hashes = self.request.block_hashes[it.hashes_per_chunk - 1 :: it.hashes_per_chunk]
            keys = [make_offload_key(block_hash, it.group_idx) for block_hash in hashes]
            groups.append(Group(keys, it.tokens_per_chunk, it.sliding_window_size_in_chunks))
        return groups

    def wanted(self, start: int) -> range:
        """The tokens that the GPU's cache lacks, and that may be loaded."""
        limit = (self.request.kv_transfer_params or {}).get("max_load_tokens")
        stop: int = self.request.num_tokens
        return range(start, min(stop, start + limit) if type(limit) is int and limit >= 0 else stop)
