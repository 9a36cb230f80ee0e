"""Describes the parts of tensors that a process has. It does not import torch."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias


class Slice(NamedTuple):
    """A rectangular part of a tensor, for a trainer or server that divides tensors without `DTensor`."""

    tensor: Any
    """The elements of the part."""
    offset: Sequence[int]
    """The index of its first element in the whole tensor."""
    shape: Sequence[int]
    """The shape of the whole tensor."""


class TensorInfo(NamedTuple):
    """A tensor of a version."""

    dtype: Any
    """Its `torch.dtype`."""
    shape: tuple[int, ...]
    """The length of each dimension."""


Model: TypeAlias = Mapping[str, Any] | Any
"""A `torch.nn.Module`, or a state dict whose values are tensors, `DTensor`s, `Slice`s or lists of `Slice`s."""
