"""Decides which chunks of a prompt to look up next, and which of them make up its hit. It calls nothing.

Full attention needs every chunk before a hit's end, so those groups are searched from the head up to their first gap.
Groups with a window or recurrent state need only the last chunks. If those are missing, vLLM's own walk searches on.

The connector and the tier share this file.
"""

from collections.abc import Container, Sequence
from typing import NamedTuple

from vllm.v1.kv_offload.base import OffloadKey

HEAD_CHUNKS = 64
"""The usual size of the first piece, which is all that an unknown prompt costs."""
_PIECE_CHUNKS = 2048
# No user gets a token during a step. It begins no further search or walk after this many chunks of that kind.
STEP_SEARCH_CHUNKS = 4096
STEP_WALK_CHUNKS = 2048


class Group(NamedTuple):
    """The chunks of a prompt in one group of layers."""

    keys: Sequence[OffloadKey]
    chunk_tokens: int
    window_chunks: int | None
    """How many chunks a hit needs before its end. None for full attention, which needs all."""


class Search:
    """The search for the tokens `wanted`. Call `record` for each `piece`, until there is none."""

    def __init__(self, groups: Sequence[Group], wanted: range, head_chunks: int = HEAD_CHUNKS) -> None:
        self.wanted = wanted
        self.end = wanted.stop
        """No hit reaches beyond this token."""
        self.found: dict[OffloadKey, int] = {}
        """The chunks of the hit so far, each with its first token."""
        self.piece: dict[OffloadKey, int] = {}
        """The chunks to look up next, in the same form."""
        self._full = [it for it in groups if it.window_chunks is None]
        self._windows = [it for it in groups if it.window_chunks is not None]
        self._searched = wanted.start
        self._is_last_piece = False
        self._plan(head_chunks)

    @property
    def spanned_chunks(self) -> int:
        """The chunks of all groups before `end`. vLLM may walk over all of them, also outside a window."""
        tokens = max(self.end - self.wanted.start, 0)
        return sum(tokens // it.chunk_tokens for it in self._full + self._windows)

    def record(self, missing: Container[OffloadKey]) -> None:
        """Takes the result for `piece`, and plans the next one."""
        if self._is_last_piece:
            self.found.update((key, token) for key, token in self.piece.items() if key not in missing)
            self.piece = {}
            return

        self.end = min((token for key, token in self.piece.items() if key in missing), default=self.end)
        self.found.update((key, token) for key, token in self.piece.items() if token < self.end)
        self._plan(_PIECE_CHUNKS)

    def _plan(self, chunks: int) -> None:
        self.piece = {}
        if self._full and self._searched < self.end:
            # All groups advance by the same tokens, so that a gap in one ends the search in all.
            tokens = max(chunks // len(self._full), 1) * max(it.chunk_tokens for it in self._full)
            stop = min(self._searched + tokens, self.end)
            for group in self._full:
                self._add(group, self._searched // group.chunk_tokens, stop // group.chunk_tokens)
            self._searched = stop
        if self.piece:
            return

        self._is_last_piece = True
        for group in self._windows:
            assert group.window_chunks is not None
            stop = self.end // group.chunk_tokens
            # vLLM computes a prompt's last token, which can move the window back by a chunk.
            self._add(group, max(stop - group.window_chunks - 1, self.wanted.start // group.chunk_tokens), stop)

    def _add(self, group: Group, start: int, stop: int) -> None:
        for index, key in enumerate(group.keys[start:stop], start):
            self.piece[key] = index * group.chunk_tokens
