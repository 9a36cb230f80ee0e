"""The steps of a publish that all ranks take together. No tensor leaves its rank other than for the cluster."""

from contextlib import suppress
from typing import Any

from .. import _native
from .._core.ranks import Ranks
from ..errors import QuarryError
from .slices import Model
from .tensors import bytes_of, describe, is_usable, on_host, slices_of


class Publisher:
    """One rank's side of a model. It keeps the plan and the host memory of its last publish for the next one."""

    def __init__(self) -> None:
        self._planned: tuple[object, _native.Plan] | None = None
        self._copies: dict[object, Any] = {}

    def publish(
        self, weights: _native.Weights, model: Model, step: int, dtype: Any, rewind: bool, group: Any
    ) -> dict[str, Any]:
        ranks = Ranks(group)
        slices, buffers = "", list[memoryview]()

        def prepare() -> bool:
            nonlocal slices, buffers
            slices, buffers = self._sources(model, dtype)
            return self._planned is not None and self._planned[0] == (slices, group)

        if not all(ranks.on_each(prepare)):
            self._planned = None
            self._planned = (slices, group), _native.Plan(ranks.on_each(lambda: slices), ranks.rank)
        assert self._planned is not None
        _, plan = self._planned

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

    def _sources(self, model: Model, dtype: Any) -> tuple[str, list[memoryview]]:
        """The description of this rank's slices, and the elements of each in host memory."""
        slices, buffers, copies = [], [], dict[object, Any]()
        for name, part in slices_of(model):
            tensor = part.tensor
            stored = dtype if dtype is not None and _may_be_cast(name, tensor) else tensor.dtype
            if not is_usable(tensor, stored):
                key = name, tuple(part.offset), tensor.shape, stored
                if key not in self._copies:
                    self._copies[key] = on_host(tensor.shape, stored, pinned=tensor.is_cuda)
                copies[key] = tensor = self._copies[key].copy_(tensor)
            slices.append((name, part, stored))
            buffers.append(bytes_of(tensor))
        self._copies = copies
        return describe(slices), buffers


def _may_be_cast(name: str, tensor: Any) -> bool:
    """The 8-bit weights of a quantized model must keep their type, and their scales their precision."""
    return tensor.is_floating_point() and tensor.dtype.itemsize > 1 and "scale" not in name.rpartition(".")[2]
