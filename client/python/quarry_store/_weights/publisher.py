"""The steps of a publish that all ranks take together. No tensor leaves its rank other than for the cluster.

prepare     on the trainer's thread, with its process group: copy to host memory, and agree on the plan
send        there too, or on a thread with connections of its own: begin, write, commit
"""

from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any

from .. import _native
from .._core import device
from .._core.ranks import BackgroundRanks, Ranks
from ..errors import DeadlineError, QuarryError
from .slices import Model
from .tensors import Stored, bytes_of, describe, slices_of


class Publisher:
    """One rank's side of a model. It keeps the plan and the host memory of its last publish for the next one."""

    def __init__(self) -> None:
        self._planned: tuple[object, _native.Plan] | None = None
        self._copies: dict[object, Any] = {}
        self._background_ranks: BackgroundRanks | None = None
        self.background: Future[Any] | None = None
        """The last publish, if it was sent by a thread. Until it has ended, it reads `_copies`."""

    def publish(
        self, weights: _native.Weights, model: Model, step: int, dtype: Any, rewind: bool, group: Any
    ) -> dict[str, Any]:
        ranks = Ranks(group)
        plan, buffers = self._prepare(ranks, model, dtype, copies_all=False)
        return _send(ranks, weights, plan, buffers, step, rewind)

    def snapshot(
        self, weights: _native.Weights, model: Model, step: int, dtype: Any, rewind: bool, group: Any
    ) -> Callable[[], dict[str, Any]]:
        """Returns the rest of the publish, which needs neither the model nor the trainer's process group."""
        ranks = Ranks(group)
        plan, buffers = self._prepare(ranks, model, dtype, copies_all=True)
        self._background_ranks = self._background_ranks or BackgroundRanks(group)
        return partial(_send, self._background_ranks, weights, plan, buffers, step, rewind)

    def wait_for_background(self, timeout: float) -> None:
        """Raises the error of the last publish, if a thread has sent it."""
        if self.background is not None:
            if not wait([self.background], timeout).done:
                raise DeadlineError(f"the last publish is still being sent after {timeout:g} s")
            self.background.result()

    def _prepare(
        self, ranks: Ranks, model: Model, dtype: Any, *, copies_all: bool
    ) -> tuple[_native.Plan, list[memoryview]]:
        has_failed = self.background is not None and self.background.exception() is not None
        self.background = None
        slices, buffers = "", list[memoryview]()

        def is_planned() -> bool:
            nonlocal slices, buffers
            slices, buffers = self._sources(model, dtype, copies_all=copies_all)
            # A failure may have broken the connections between the ranks.
            return self._planned is not None and self._planned[0] == (slices, ranks.group) and not has_failed

        if not all(ranks.on_each(is_planned)):
            self._planned = self._background_ranks = None
            self._planned = (slices, ranks.group), _native.Plan(ranks.on_each(lambda: slices), ranks.rank)
        assert self._planned is not None
        return self._planned[1], buffers

    def _sources(self, model: Model, dtype: Any, *, copies_all: bool) -> tuple[str, list[memoryview]]:
        """The description of this rank's slices, and the elements of each in host memory."""
        slices = [Stored(name, part, _stored_type(name, part.tensor, dtype)) for name, part in slices_of(model)]
        description = describe(slices)
        keys = [_key(it) if not it.is_usable or copies_all else None for it in slices]
        # Memory that this version does not need is freed before any is added.
        self._copies = {key: self._copies[key] for key in keys if key in self._copies}

        buffers, pairs = [], []
        for key, (_, (tensor, _, _), stored) in zip(keys, slices, strict=True):
            if key is not None:
                if key not in self._copies:
                    self._copies[key] = device.on_host(tensor.shape, stored, tensor.device)
                pairs.append((self._copies[key], tensor))
            buffers.append(bytes_of(self._copies.get(key, tensor)))
        device.copy(pairs)
        return description, buffers


def _send(
    ranks: Ranks, weights: _native.Weights, plan: _native.Plan, buffers: list[memoryview], step: int, rewind: bool
) -> dict[str, Any]:
    attempt = ranks.on_first(lambda: weights.begin(step, rewind).wait())
    try:
        ranks.on_each(lambda: weights.write(attempt, plan, ranks.rank, buffers).wait())
        return ranks.on_first(lambda: weights.commit(attempt, plan).wait())
    except Exception:
        if ranks.rank == 0:
            # The next publish cleans up if this fails too.
            with suppress(QuarryError):
                weights.abort(attempt).wait()
        raise


def _key(stored: Stored) -> object:
    return stored.name, tuple(stored.slice.offset), stored.slice.tensor.shape, stored.dtype


def _stored_type(name: str, tensor: Any, dtype: Any) -> Any:
    """The 8-bit weights of a quantized model must keep their type, and their scales their precision."""
    may_be_cast = tensor.is_floating_point() and tensor.dtype.itemsize > 1 and "scale" not in name.rpartition(".")[2]
    return dtype if dtype is not None and may_be_cast else tensor.dtype
