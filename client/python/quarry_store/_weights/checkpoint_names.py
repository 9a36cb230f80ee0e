"""Gives the slices of a Transformers model the names that `save_pretrained` would, because engines load only those.

Transformers renames some tensors in memory, and fuses all experts of a layer into one. Its own conversion back would
gather a `DTensor`. It therefore runs on stand-ins here, whose elements show where each result comes from.
"""

import math
import sys
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch

from ..errors import InvalidArgumentError
from .slices import Slice

# A stand-in for fused experts has this many rows and columns for each. They show cuts into 2, 3, 4 or 6.
_GRID = 12


class _Origin(NamedTuple):
    """A tensor of the checkpoint as a part of one in memory."""

    name: str
    expert: int | None = None
    rows: range = range(0)


_origins: WeakKeyDictionary[Any, tuple[object, dict[str, _Origin]]] = WeakKeyDictionary()


def in_checkpoint_form(model: Any, slices: dict[str, Slice]) -> list[tuple[str, Slice]]:
    """The slices of any other module stay as they are."""
    if not hasattr(sys.modules.get("transformers.core_model_loading"), "revert_weight_conversion"):
        return list(slices.items())
    if not isinstance(model, sys.modules["transformers"].PreTrainedModel):
        return list(slices.items())

    shapes = {name: tuple(part.shape) for name, part in slices.items()}
    if model not in _origins or _origins[model][0] != shapes:
        _origins[model] = shapes, _find_origins(model, shapes)
    parts = ((name, _cut(slices[origin.name], origin)) for name, origin in _origins[model][1].items())
    return [(name, part) for name, part in parts if part is not None]


def _find_origins(model: Any, shapes: dict[str, tuple[int, ...]]) -> dict[str, _Origin]:
    from transformers.core_model_loading import revert_weight_conversion

    stand_ins = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    # The elements of all fused tensors count on from each other, so that each names its tensor.
    experts: list[tuple[str, int]] = []
    for name, shape in shapes.items():
        if len(shape) == 3 and "experts" in name:
            first = len(experts) * _GRID**2
            stand_ins[name] = torch.arange(first, first + shape[0] * _GRID**2, device="cpu").view(-1, _GRID, _GRID)
            experts += [(name, expert) for expert in range(shape[0])]

    unchanged = {id(tensor): name for name, tensor in stand_ins.items()}
    origins = {}
    for name, result in revert_weight_conversion(model, dict(stand_ins)).items():
        origin = _Origin(unchanged[id(result)]) if id(result) in unchanged else _expert(result, experts, shapes)
        if origin is None:
            raise InvalidArgumentError(
                f"Transformers computes the checkpoint's tensor {name!r} in a way that needs whole tensors: "
                "pass a state dict with the checkpoint's names in place of the module"
            )
        origins[name] = origin
    return origins


def _expert(result: Any, experts: list[tuple[str, int]], shapes: dict[str, tuple[int, ...]]) -> _Origin | None:
    """The origin of a result that consists of consecutive rows of one expert."""
    if result.is_meta or result.dim() != 2 or result.shape[1] != _GRID:
        return None
    first = int(result[0, 0])
    if not torch.equal(result.flatten(), torch.arange(first, first + math.prod(result.shape), device="cpu")):
        return None
    number, row = divmod(first // _GRID, _GRID)
    name, expert = experts[number]
    rows = shapes[name][1]
    return _Origin(name, expert, range(rows * row // _GRID, rows * (row + len(result)) // _GRID))


def _cut(whole: Slice, origin: _Origin) -> Slice | None:
    """This process's part of the checkpoint's tensor, if it has one."""
    if origin.expert is None:
        return whole
    local, (first_expert, first_row, first_column) = whole.tensor, whole.offset
    start, stop = max(first_row, origin.rows.start), min(first_row + local.shape[1], origin.rows.stop)
    if start >= stop or not first_expert <= origin.expert < first_expert + len(local):
        return None
    tensor = local[origin.expert - first_expert, start - first_row : stop - first_row]
    return Slice(tensor, (start - origin.rows.start, first_column), (len(origin.rows), whole.shape[2]))
