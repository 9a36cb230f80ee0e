"""Turns a module or a state dict into slices, and presents those to the native client."""

import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch

from .._core.buffers import is_plain, shared
from ..errors import InvalidArgumentError
from .checkpoint_names import in_checkpoint_form
from .slices import Model, Slice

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


def slices_of(model: Model) -> list[tuple[str, Slice]]:
    """What this process has of each tensor, by its name in a checkpoint. The slices are views."""
    if isinstance(model, Mapping):
        return [(name, part) for name, value in model.items() for part in _parts(name, value)]
    if not isinstance(model, torch.nn.Module):
        raise TypeError(f"expected a module or a state dict, not {type(model).__name__}")

    while isinstance(model, torch.nn.parallel.DistributedDataParallel) or hasattr(model, "_orig_mod"):
        model = model._orig_mod if hasattr(model, "_orig_mod") else model.module
    slices, seen = {}, set()
    for name, tensor in model.state_dict(keep_vars=True).items():
        # As in a checkpoint, a tied weight has only its first name.
        if isinstance(tensor, torch.Tensor) and id(tensor) not in seen:
            seen.add(id(tensor))
            [slices[name.replace("_orig_mod.", "")]] = _parts(name, tensor)
    return in_checkpoint_form(model, slices)


def _parts(name: str, value: object) -> Iterator[Slice]:
    for part in value if isinstance(value, list) else [value]:
        if isinstance(part, Slice):
            if not part.tensor.dim() == len(part.offset) == len(part.shape):
                raise InvalidArgumentError(f"the slice of {name!r} needs an offset and a length for each dimension")
            yield part._replace(tensor=part.tensor.detach())
        elif isinstance(part, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ())):
            yield _local_part(name, part)
        elif isinstance(part, torch.Tensor):
            yield Slice(part.detach(), (0,) * part.dim(), part.shape)
        else:
            raise TypeError(f"expected a tensor or a Slice for {name!r}, not {type(part).__name__}")


def _local_part(name: str, tensor: Any) -> Slice:
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    if any(placement.is_partial() for placement in tensor.placements):
        raise InvalidArgumentError(f"the ranks have only partial sums of {name!r}: redistribute it first")
    local = tensor.detach().to_local()
    if not local.numel():
        return Slice(local.new_empty((0,) * max(tensor.dim(), 1)), (0,) * tensor.dim(), tensor.shape)
    _, offset = compute_local_shape_and_global_offset(tensor.shape, tensor.device_mesh, tensor.placements)
    return Slice(local, offset, tensor.shape)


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
