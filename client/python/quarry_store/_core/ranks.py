"""Steps that all ranks take together. An error on one rank is raised on all, so that none waits for it."""

import logging
import pickle
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from .buffers import shared

T = TypeVar("T")

_SILENT_SECONDS = 10.0
_logger = logging.getLogger("quarry_store")


class Ranks:
    """The ranks of a process group, or this process alone if there is none."""

    def __init__(self, group: Any = None) -> None:
        self.group = group
        self.is_distributed: bool = dist.is_available() and dist.is_initialized()
        self.rank: int = dist.get_rank(group) if self.is_distributed else 0
        self.size: int = dist.get_world_size(group) if self.is_distributed else 1

    def on_each(self, work: Callable[[], T]) -> list[T]:
        """Returns the results of all ranks."""
        if self.size == 1:
            return [work()]
        try:
            result = work()
        except Exception as error:
            self._all_gather((None, error))
            raise
        outcomes = self._all_gather((result, None))
        for _, failure in outcomes:
            if failure is not None:
                raise failure
        return [result for result, _ in outcomes]

    def on_first(self, work: Callable[[], T]) -> T:
        """Returns the result of the first rank, which alone does the work."""
        results: list[Any] = self.on_each(work if self.rank == 0 else lambda: None)
        result: T = results[0]
        return result

    def _all_gather(self, own: object) -> list[Any]:
        gathered: list[Any] = [None] * self.size
        dist.all_gather_object(gathered, own, self.group)
        return gathered


@contextmanager
def announced(ranks: Ranks, purpose: str) -> Iterator[None]:
    """Logs a warning if the block waits long for the other ranks. The timeout of their group ends that wait."""
    message = "Rank %d of %d has waited %g s for the other ranks to %s. All ranks of the group must make this call."
    timer = threading.Timer(
        _SILENT_SECONDS, _logger.warning, (message, ranks.rank, ranks.size, _SILENT_SECONDS, purpose)
    )
    if ranks.size > 1:
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


class BackgroundRanks(Ranks):
    """The same ranks with Gloo connections of their own, for steps on another thread. All ranks create it together.

    Two threads on one group could start their collectives in a different order on each rank. `dist.new_group` is no
    remedy: the ranks outside `group` would have to call it too, or their later groups would get other names.
    """

    def __init__(self, group: Any = None) -> None:
        super().__init__(group)
        if self.size > 1:
            name = Ranks(group).on_first(lambda: f"quarry/{uuid.uuid4()}")
            store = dist.PrefixStore(name, (group or dist.group.WORLD).get_group_store())
            self._gloo = dist.ProcessGroupGloo(store, self.rank, self.size, dist.default_pg_timeout)

    def _all_gather(self, own: object) -> list[Any]:
        data = bytearray(pickle.dumps(own))
        length = max(map(int, self._gather_tensors(torch.tensor([len(data)], device="cpu"))))
        # A pickle marks its own end, so the padding is ignored.
        padded = self._gather_tensors(torch.frombuffer(data.ljust(length), dtype=torch.uint8))
        return [pickle.loads(shared(it)) for it in padded]

    def _gather_tensors(self, own: Any) -> list[Any]:
        gathered = [torch.empty_like(own) for _ in range(self.size)]
        self._gloo.allgather([gathered], [own]).wait()
        return gathered
