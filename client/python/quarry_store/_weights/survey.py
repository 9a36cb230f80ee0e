"""Finds the extremes and the checksums of tensors on their own device, in pieces, and waits for it only at the end."""

import math
from collections.abc import Hashable, Iterator
from typing import Any, NamedTuple

import torch

from .._core.device import pieces

_PIECE_ELEMENTS = 16 << 20
# An odd length keeps the sum of a row of equal words from wrapping to zero.
_ROW_WORDS = 509


class Findings(NamedTuple):
    magnitudes: dict[str, float]
    """The largest of each tensor, or NaN if it has one."""
    checksums: dict[Hashable, int]


class Survey:
    def __init__(self) -> None:
        self._extremes: list[tuple[str, Any]] = []
        self._sums: list[tuple[Hashable, Any]] = []

    def measure(self, name: str, tensor: Any) -> None:
        if tensor.is_complex():
            tensor = torch.view_as_real(tensor.conj() if tensor.is_conj() else tensor)
        if tensor.is_floating_point() and tensor.numel():
            for piece in pieces(tensor, _PIECE_ELEMENTS):
                # Torch has no reductions for floats of 8 bits.
                extremes = torch.aminmax(piece if piece.itemsize > 1 else piece.bfloat16())
                self._extremes += [(name, it) for it in extremes]

    def checksum(self, key: Hashable, tensor: Any) -> None:
        self._sums += [(key, _checksum(piece)) for piece in pieces(tensor, _PIECE_ELEMENTS)]

    def finish(self) -> Findings:
        numbers = _on_host([it for _, it in self._extremes + self._sums])
        findings = Findings({}, {})
        for name, _ in self._extremes:
            magnitude = abs(next(numbers))
            if math.isnan(magnitude) or magnitude > findings.magnitudes.get(name, -1):
                findings.magnitudes[name] = magnitude
        for key, _ in self._sums:
            findings.checksums[key] = hash((findings.checksums.get(key, 0), next(numbers)))
        return findings


def _checksum(piece: Any) -> Any:
    """Detects accidents, and is the same on every device. It misses a permutation of words within one row."""
    data = piece.resolve_conj().resolve_neg().reshape(-1)
    if data.stride() != (1,) or data.storage_offset() * data.itemsize % 8:
        data = data.clone(memory_format=torch.contiguous_format)
    data = data.view(torch.uint8)
    length = len(data) - len(data) % (8 * _ROW_WORDS)
    sums = torch.cat([data[:length].view(torch.int64).view(-1, _ROW_WORDS).sum(1), data[length:].long()])
    places = torch.arange(1, 2 * len(sums) + 1, 2, device=sums.device)
    mixed = (sums ^ (sums >> 29) ^ (places << 8)) * 0x2545F4914F6CDD1D
    return ((mixed ^ (mixed >> 32)) * places).sum()


def _on_host(scalars: list[Any]) -> Iterator[Any]:
    """The numbers in these tensors, with one transfer from each device."""
    groups: dict[Any, dict[Any, list[int]]] = {}
    for index, scalar in enumerate(scalars):
        groups.setdefault(scalar.device, {}).setdefault(scalar.dtype, []).append(index)
    numbers: dict[int, Any] = {}
    for by_type in groups.values():
        stacks = [torch.stack([scalars[it] for it in indexes]) for indexes in by_type.values()]
        words = torch.cat([(it.double() if it.is_floating_point() else it).view(torch.int64) for it in stacks]).cpu()
        for (dtype, indexes), own in zip(by_type.items(), words.split(list(map(len, stacks))), strict=True):
            values = own.view(torch.float64) if dtype.is_floating_point else own
            numbers.update(zip(indexes, values.tolist(), strict=True))
    return (numbers[index] for index in range(len(scalars)))
