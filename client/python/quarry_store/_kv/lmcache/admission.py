"""Holds back the result of a lookup until LMCache can use its hits. Only the prefetch thread calls this.

LMCache takes room in L1, its cache in host memory, as soon as it gets a result, and drops the hits if there is none.
Loaded chunks keep their room until the engine starts their request, so a queue would lose most of its hits. Waiting for
room delays little, because the engine has earlier requests to start first.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from lmcache.v1.distributed.api import ObjectKey

from ...blocks import BlockClient
from ..faults import contained
from .server import Plan, Server

# Hits leave the rest of L1 to new chunks, which LMCache does not store without room.
_L1_SHARE = 0.9
# The longest wait of the first hit in line. It spans the pauses between the requests that a full engine starts.
_PATIENCE = 30.0
_POLL_INTERVAL = 0.01
# Planning walks all keys of a request, so it is repeated only this often while nothing seems to change.
_PLAN_INTERVAL = 0.1


@dataclass
class _Turn:
    """The wait of the first hit in line."""

    ends_at: float
    planned_at: float
    used_bytes: int


class Admission:
    """`wake` makes LMCache ask for its results again."""

    def __init__(self, server: Server, client: BlockClient, wake: Callable[[], None], *, has_serde: bool) -> None:
        self._server = server
        self._client = client
        self._wake = wake
        # A serde loads each chunk into a second buffer.
        self._buffers_per_chunk = 2 if has_serde else 1
        # The lookups that wait for room, oldest first. LMCache limits their number.
        self._line: list[int] = []
        self._turn: _Turn | None = None
        # L1's usage when a wait last ran out. No hit waits until it falls, because the engine may have died.
        self._stuck_at_bytes: int | None = None
        # The chunks of the last admitted hit, until its load starts.
        self._expected: set[ObjectKey] = set()
        self._is_wake_due = False

    @contained(lambda *_: True)
    def admits(self, lookup_id: int, found: Any) -> bool:
        """Whether LMCache may have the bitmap `found` now. If not, it is woken to ask again."""
        request = self._server.request_of(lookup_id)
        if request is None:
            return True
        self._advance_line()

        if self._may_have_changed(lookup_id):
            self._server.lock_resident(request)
            plan = self._server.plan(request, found)
            if not plan.loads or not (self._is_being_loaded(plan) or self._waits_for_room(lookup_id, plan)):
                self._client.count_unused("gap", plan.after_gap)
                self._expected = set(plan.loads)
                return True
            # Waiting requests must not hold the room that they all wait for.
            self._server.unlock_resident(request)

        self._wake_soon()
        return False

    def record_load(self) -> None:
        self._expected = set()

    def record_unlock(self, keys: list[ObjectKey]) -> None:
        """LMCache unlocks a planned chunk before the load only if it could not reserve the room."""
        dropped = self._expected.intersection(keys)
        self._expected -= dropped
        self._client.count_unused("no_room", len(dropped))

    def _advance_line(self) -> None:
        """Removes the lookups that were admitted, or whose request LMCache has aborted."""
        while self._line and self._server.request_of(self._line[0]) is None:
            del self._line[0]
            self._turn = None

    def _may_have_changed(self, lookup_id: int) -> bool:
        if lookup_id in self._line[1:]:
            return False
        if lookup_id not in self._line or self._turn is None:
            return True
        is_due = time.monotonic() >= self._turn.planned_at + _PLAN_INTERVAL
        return is_due or self._server.usage()[0] < self._turn.used_bytes

    def _is_being_loaded(self, plan: Plan) -> bool:
        """Whether other requests are loading most of the chunks. The budget of their loads limits this wait."""
        return 2 * len(self._server.loading().intersection(plan.loads)) > len(plan.loads)

    def _waits_for_room(self, lookup_id: int, plan: Plan) -> bool:
        _, total = self._server.usage()
        load_bytes = sum(plan.loads.values())
        if plan.resident_bytes + load_bytes > total:
            # No wait would help.
            return False

        if lookup_id not in self._line:
            self._line.append(lookup_id)
        if lookup_id != self._line[0]:
            return True

        # A hit that exceeds the share gets L1 to itself.
        allowed = max(int(_L1_SHARE * total) - load_bytes * self._buffers_per_chunk, plan.resident_bytes)
        has_room = self._server.evict_down_to(allowed)
        used, _ = self._server.usage()
        if self._stuck_at_bytes is not None and used < self._stuck_at_bytes:
            self._stuck_at_bytes = None
        if has_room:
            return False

        now = time.monotonic()
        self._turn = _Turn(self._turn.ends_at if self._turn else now + _PATIENCE, now, used)
        if now >= self._turn.ends_at:
            self._stuck_at_bytes = used
        return self._stuck_at_bytes is None

    def _wake_soon(self) -> None:
        def wake() -> None:
            self._is_wake_due = False
            self._wake()

        if not self._is_wake_due:
            self._is_wake_due = True
            threading.Timer(_POLL_INTERVAL, wake).start()
