"""Turns tensors into slices, and presents those to the native client."""

import json
import sys
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch

from .._core.buffers import is_plain, shared
from ..errors import InvalidArgumentError
from .placements import local_slices
from .slices import Slice

# The names of safetensors.
DTYPES = {
    name: getattr(torch, own)
    for name, own in {
        **{"BOOL": "bool", "U8": "uint8", "U16": "uint16", "U32": "uint32", "U64": "uint64"},
        **{"I8": "int8", "I16": "int16", "I32": "int32", "I64": "int64", "C64": "complex64"},
        **{"F16": "float16", "BF16": "bfloat16", "F32": "float32", "F64": "float64"},
        **{"F8_E4M3": "float8_e4m3fn", "F8_E5M2": "float8_e5m2", "F8_E8M0": "float8_e8m0fnu"},
        **{"F8_E4M3FNUZ": "float8_e4m3fnuz", "F8_E5M2FNUZ": "float8_e5m2fnuz"},
    }.items()
    if hasattr(torch, own)
}
_NAMES = {dtype: name for name, dtype in DTYPES.items()}


class Stored(NamedTuple):
    """A slice, with the name and the type that its tensor has in a version."""

    name: str
    slice: Slice
    dtype: Any

    @property
    def is_usable(self) -> bool:
        """Whether the native client can use the slice's own memory."""
        return is_plain(self.slice.tensor) and self.slice.tensor.dtype == self.dtype


def slices_of(name: str, value: object) -> Iterator[Slice]:
    """What this process has of a value of a state dict. The slices are views."""
    for part in value if isinstance(value, list) else [value]:
        if isinstance(part, Slice):
            if not part.tensor.dim() == len(part.offset) == len(part.shape):
                raise InvalidArgumentError(f"the slice of {name!r} needs an offset and a length for each dimension")
            yield part._replace(tensor=part.tensor.detach())
        elif is_instance(part, "torch.distributed.tensor", "DTensor"):
            yield from local_slices(name, part)
        elif isinstance(part, torch.Tensor):
            yield Slice(part.detach(), (0,) * part.dim(), part.shape)
        else:
            raise TypeError(f"expected a tensor or a Slice for {name!r}, not {type(part).__name__}")


def is_instance(value: object, module: str, name: str) -> bool:
    """Imports nothing: a program that has not imported the module has no instance of its class."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_wide_float(dtype: Any) -> bool:
    """Whether the type has 16 bits or more, so that its values need no scale."""
    return bool(dtype.is_floating_point and dtype.itemsize > 1)


def describe(slices: Iterable[Stored]) -> str:
    """The native client's form of slices."""
    described = []
    for name, (tensor, offset, shape), dtype in slices:
        if dtype not in _NAMES:
            raise InvalidArgumentError(f"the tensor {name!r} has the unsupported type {dtype}")
        region = [(int(start), int(start + length)) for start, length in zip(offset, tensor.shape, strict=False)]
        described.append({"tensor": {"name": name, "dtype": _NAMES[dtype], "shape": list(shape)}, "region": region})
    return json.dumps(described)


def bytes_of(tensor: Any) -> memoryview:
    return shared(tensor) if tensor.numel() else memoryview(bytearray())
