"""Decides whether the ranks of a publish agree on the call, and on the slices that several have. No I/O."""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from ..errors import InvalidArgumentError
from .slices import Slice


class Call(NamedTuple):
    """The arguments that all ranks must pass alike."""

    method: str
    model: str
    step: int
    dtype: Any
    rewind: bool
    force: bool
    adapter: bool = False


class Place(NamedTuple):
    """Where a slice lies in a tensor as the trainer keeps it."""

    name: str
    offset: tuple[int, ...]
    lengths: tuple[int, ...]
    shape: tuple[int, ...]

    @classmethod
    def of(cls, name: str, part: Slice) -> "Place":
        return cls(name, tuple(map(int, part.offset)), tuple(part.tensor.shape), tuple(map(int, part.shape)))


def check_calls(calls: Sequence[Call]) -> None:
    for rank, call in enumerate(calls):
        for field, first, own in zip(Call._fields, calls[0], call, strict=True):
            if own != first:
                raise InvalidArgumentError(
                    f"the ranks' calls differ: {field} is {first} on rank 0, but {own} on rank {rank}. Pass the same "
                    "on all ranks, or pass as group only those that publish together"
                )


class Replicas:
    """The slices that occur more than once. Only one of each is written, so all must be equal."""

    def __init__(self, ranks: Sequence[Sequence[Place]]) -> None:
        counts = Counter(place for places in ranks for place in places)
        _check_coverage(list(counts))
        self._places = [place for place, count in counts.items() if count > 1 and all(place.lengths)]
        numbers = {place: number for number, place in enumerate(self._places)}
        self._ranks = [{at: numbers[it] for at, it in enumerate(places) if it in numbers} for places in ranks]

    def indexes(self, rank: int) -> Sequence[int]:
        """Which of a rank's slices need a checksum."""
        return list(self._ranks[rank])

    def check(self, checksums: Sequence[Sequence[int]]) -> None:
        """Takes those of each rank, in the order of `indexes`."""
        first: dict[int, tuple[int, int]] = {}
        for rank, (numbers, own) in enumerate(zip(self._ranks, checksums, strict=True)):
            for number, checksum in zip(numbers.values(), own, strict=True):
                other, expected = first.setdefault(number, (rank, checksum))
                if checksum != expected:
                    raise InvalidArgumentError(
                        f"ranks {other} and {rank} both have {self._places[number].name!r}, but its elements differ: "
                        "synchronize it if it should be equal. Otherwise give the layers of a pipeline their numbers "
                        "in the whole model, or describe a part of a tensor with Slice"
                    )


def _check_coverage(places: Sequence[Place]) -> None:
    """The layout cannot miss an expert of which no rank has anything, because the checkpoint names each by itself."""
    found = Counter[tuple[str, int]]()
    for place in places:
        found[place.name, math.prod(place.shape)] += math.prod(place.lengths)
    for (name, elements), count in found.items():
        if count < elements:
            raise InvalidArgumentError(
                f"the ranks have only {count} of the {elements} elements of {name!r}: publish on all that have a part"
            )
