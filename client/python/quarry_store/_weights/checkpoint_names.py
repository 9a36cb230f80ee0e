"""Gives the tensors of a Transformers model the names that `save_pretrained` would, because engines load only those.

Transformers renames some tensors in memory, and fuses all experts of a layer into one. Its own conversion back would
gather a `DTensor`. It therefore runs on stand-ins here, whose elements show where each result comes from.
"""

import math
import sys
from typing import Any, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

import torch

from ..errors import InvalidArgumentError
from .skeletons import skeleton
from .slices import Slice

# A stand-in for fused experts has this many rows and columns for each. They show cuts into 2, 3, 4 or 6.
_GRID = 12

_Shapes: TypeAlias = dict[str, tuple[int, ...]]


class Cut(NamedTuple):
    """A tensor of the checkpoint as a part of one in memory: all of it, or rows of one expert."""

    name: str
    expert: int | None = None
    rows: range = range(0)

    def of(self, whole: Slice) -> Slice | None:
        """This process's part of the checkpoint's tensor, if it has one."""
        if self.expert is None:
            return whole
        local, (first_expert, first_row, first_column) = whole.tensor, whole.offset
        if not first_expert <= self.expert < first_expert + len(local):
            return None
        start, stop = max(first_row, self.rows.start), min(first_row + local.shape[1], self.rows.stop)
        if start >= stop:
            return None
        tensor = local[self.expert - first_expert, start - first_row : stop - first_row]
        return Slice(tensor, (start - self.rows.start, first_column), (len(self.rows), whole.shape[2]))


_cuts: WeakKeyDictionary[Any, tuple[_Shapes, dict[str, list[Cut]]]] = WeakKeyDictionary()


def checkpoint_cuts(model: Any, shapes: _Shapes) -> dict[str, list[Cut]]:
    """The tensors of the checkpoint that each tensor in memory consists of."""
    if not hasattr(sys.modules.get("transformers.core_model_loading"), "revert_weight_conversion"):
        return {name: [Cut(name)] for name in shapes}
    if model not in _cuts or _cuts[model][0] != shapes:
        _cuts[model] = shapes, _find_cuts(model, shapes)
    return _cuts[model][1]


def _find_cuts(model: Any, shapes: _Shapes) -> dict[str, list[Cut]]:
    from transformers.core_model_loading import revert_weight_conversion

    # Transformers looks up classes and submodules by their names, which wrappers change.
    plain = skeleton(model)
    if plain is None:
        plain = model
    else:
        plain._weight_conversions = getattr(model, "_weight_conversions", None)

    # Some conversions depend on the shape, so only experts that change at their true shape get a grid.
    stand_ins = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    results = revert_weight_conversion(plain, dict(stand_ins))
    kept = {id(it) for it in results.values()}
    # The elements of all fused tensors count on from each other, so that each names its tensor.
    experts: list[tuple[str, int]] = []
    for name, shape in shapes.items():
        if len(shape) == 3 and "experts" in name and id(stand_ins[name]) not in kept:
            first = len(experts) * _GRID**2
            stand_ins[name] = torch.arange(first, first + shape[0] * _GRID**2, device="cpu").view(-1, _GRID, _GRID)
            experts += [(name, expert) for expert in range(shape[0])]
    if experts:
        results = revert_weight_conversion(plain, dict(stand_ins))

    unchanged = {id(tensor): name for name, tensor in stand_ins.items()}
    cuts: dict[str, list[Cut]] = {name: [] for name in shapes}
    for name, result in results.items():
        if id(result) in unchanged:
            cuts[unchanged[id(result)]].append(Cut(name))
        elif _is_rows_of_an_expert(result):
            number, row = divmod(int(result[0, 0]) // _GRID, _GRID)
            source, expert = experts[number]
            rows = shapes[source][1]
            cuts[source].append(Cut(name, expert, range(rows * row // _GRID, rows * (row + len(result)) // _GRID)))
        else:
            raise InvalidArgumentError(
                f"Transformers computes the checkpoint's tensor {name!r} in a way that needs whole tensors: "
                "pass a state dict with the checkpoint's names in place of the module"
            )
    return cuts


def _is_rows_of_an_expert(result: Any) -> bool:
    if result.is_meta or result.dim() != 2 or result.shape[1] != _GRID:
        return False
    first = int(result[0, 0])
    return bool(torch.equal(result.flatten(), torch.arange(first, first + math.prod(result.shape), device="cpu")))
