"""Exchanges evidence of the weights between the ranks of one SGLang server.

The ranks do not all reach a point in the same step, so a collective call could block them for ever. Each instead leaves
its latest report in torch's key-value store, and polls for those of the others.
"""

import json
import time
from dataclasses import asdict

import torch.distributed

from ..identity.sharing import Evidence

_POLL_SECONDS_MIN = 0.002
_POLL_SECONDS_MAX = 0.1


class Ranks:
    """This rank's view of the others. Threads may share it."""

    def __init__(self, store: torch.distributed.Store, rank: int, size: int) -> None:
        self._store = store
        self._rank = rank
        self.size = size

    @classmethod
    def of_server(cls) -> "Ranks":
        """The tensor-parallel ranks of all pipeline stages. A plain data-parallel replica is a server of its own."""
        world = torch.distributed.group.WORLD
        if world is None:
            return cls(torch.distributed.HashStore(), 0, 1)
        return cls(world.get_group_store(), world.rank(), world.size())

    def claim(self, work: str) -> bool:
        """Returns true for the first rank that asks."""
        return self.size == 1 or self._store.add(f"quarry/claims/{work}", 1) == 1

    def report(self, topic: str, event: str, evidence: Evidence | None) -> None:
        """Replaces this rank's report. All ranks must give one event the same name, and no two events one name."""
        self._store.set(_key(topic, self._rank), json.dumps([event, evidence and asdict(evidence)]))

    def gather(self, topic: str, event: str, seconds: float) -> list[Evidence]:
        """Waits for all reports of the event. Returns their evidence in the order of the ranks, or else one gap."""
        keys = [_key(topic, rank) for rank in range(self.size)]
        deadline = time.monotonic() + seconds
        pause = _POLL_SECONDS_MIN
        while time.monotonic() < deadline:
            # A read of a missing key would block the store for SGLang too.
            if self._store.check(keys):
                reports = [json.loads(report) for report in self._store.multi_get(keys)]
                if all(name == event for name, _ in reports):
                    return [Evidence(**fields) for _, fields in reports if fields]
                if reports[self._rank][0] != event:
                    # A later event has made this one obsolete.
                    break
            time.sleep(pause)
            pause = min(2 * pause, _POLL_SECONDS_MAX)
        return [Evidence(gap=f"Not all ranks have reported their {topic} within {seconds:.0f} s. Check their logs.")]


def _key(topic: str, rank: int) -> str:
    return f"quarry/reports/{topic}/{rank}"
