"""Steps that all ranks take together. An error on one rank is raised on all, so that none waits for it."""

from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist

T = TypeVar("T")


class Ranks:
    """The ranks of a process group, or this process alone if there is none."""

    def __init__(self, group: Any = None) -> None:
        self._group = group
        self.is_distributed: bool = dist.is_available() and dist.is_initialized()
        self.rank: int = dist.get_rank(group) if self.is_distributed else 0

    def on_each(self, work: Callable[[], T]) -> list[T]:
        """Returns the results of all ranks."""
        if not self.is_distributed:
            return [work()]
        outcomes: list[Any] = [None] * dist.get_world_size(self._group)
        try:
            result = work()
        except Exception as error:
            dist.all_gather_object(outcomes, (None, error), self._group)
            raise
        dist.all_gather_object(outcomes, (result, None), self._group)
        for _, failure in outcomes:
            if failure is not None:
                raise failure
        return [result for result, _ in outcomes]

    def on_first(self, work: Callable[[], T]) -> T:
        """Returns the result of the first rank, which alone does the work."""
        results: list[Any] = self.on_each(work if self.rank == 0 else lambda: None)
        result: T = results[0]
        return result
