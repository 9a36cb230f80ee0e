"""Finds the slices that a rank has of a `DTensor`. An interleaved one has several, as for a fused gate and up."""

import itertools
from functools import lru_cache
from typing import Any, NamedTuple

from ..errors import InvalidArgumentError
from .slices import Slice


class _Cut(NamedTuple):
    """One placement: it divides a dimension into `groups`, and each group among `ranks`."""

    groups: int
    ranks: int
    rank: int


class _Run(NamedTuple):
    """Consecutive indexes of the local tensor, and the index of the first in the whole one."""

    local: slice
    offset: int


def local_slices(name: str, tensor: Any) -> list[Slice]:
    """The slices are views. A rank without elements has one empty slice."""
    if any(placement.is_partial() for placement in tensor.placements):
        raise InvalidArgumentError(f"the ranks have only partial sums of {name!r}: redistribute it first")
    local, mesh = tensor.detach().to_local(), tensor.device_mesh
    if not local.numel():
        return [Slice(local.new_empty((0,) * max(tensor.dim(), 1)), (0,) * tensor.dim(), tensor.shape)]

    cuts: list[list[_Cut]] = [[] for _ in tensor.shape]
    for placement, ranks, rank in zip(tensor.placements, mesh.shape, mesh.get_coordinate(), strict=True):
        if hasattr(placement, "dim"):
            cuts[placement.dim].append(_Cut(int(getattr(placement, "split_factor", 1)), ranks, rank))
    runs = [_runs(length, tuple(own)) for length, own in zip(tensor.shape, cuts, strict=True)]
    if [it[-1].local.stop if it else 0 for it in runs] != list(local.shape):
        raise InvalidArgumentError(
            f"this rank's part of {name!r} has the shape {list(local.shape)}, which does not follow from its "
            f"placements {tensor.placements}: redistribute it, or describe its parts with Slice"
        )
    return [
        Slice(local[tuple(it.local for it in box)], tuple(it.offset for it in box), tensor.shape)
        for box in itertools.product(*runs)
    ]


@lru_cache(maxsize=1024)
def _runs(length: int, cuts: tuple[_Cut, ...]) -> list[_Run]:
    indexes = list(range(length))
    for groups, ranks, rank in cuts:
        indexes = [it for group in range(groups) for it in _chunk(_chunk(indexes, groups, group), ranks, rank)]
    starts = [at for at, index in enumerate(indexes) if not at or index != indexes[at - 1] + 1]
    return [_Run(slice(start, stop), indexes[start]) for start, stop in itertools.pairwise([*starts, len(indexes)])]


def _chunk(indexes: list[int], count: int, number: int) -> list[int]:
    """As in `torch.chunk`, only the last chunks are shorter."""
    length = -(-len(indexes) // count)
    return indexes[number * length : (number + 1) * length]
