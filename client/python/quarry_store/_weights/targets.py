"""Decides which tensor of a version fills which of a reader's, and refuses a read that would change their meaning."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import torch

from .._core import device
from ..errors import InvalidArgumentError
from .active_adapter import ActiveAdapter
from .contents import contents_of
from .live.fit import ADAPTER_CONFIG
from .slices import Model, Slice, TensorInfo
from .tensors import Stored, bytes_of, is_wide_float, slices_of
from .wrappers import is_fsdp1, is_transformers, peft_owner, state_of, without_parallel

_PIECE_ELEMENTS = 16 << 20


class Targets(NamedTuple):
    distinct: list[Stored]
    tied: list[Stored]
    """These share their memory with one of the others, so the version must have equal elements for both."""


def targets_of(
    model: Model, version: str, tensors: Mapping[str, TensorInfo], adapter_config: bytes | None = None
) -> Targets:
    """`adapter_config` is that file of the version, if it has one."""
    named = list(_named_slices(model, version, tensors, adapter_config))
    for name, _ in named:
        if name not in tensors:
            raise InvalidArgumentError(f"version {version} has no tensor {name!r}")
    _check_scales(named, tensors, is_whole=not isinstance(model, Mapping))

    distinct: dict[object, Stored] = {}
    tied = []
    for name, part in named:
        tensor, target = part.tensor, Stored(name, part, tensors[name].dtype)
        first = distinct.setdefault((tensor.device, tensor.data_ptr(), tensor.shape, tensor.stride()), target)
        if first.name != name and tensor.numel():
            tied.append(target)
    return Targets(list(distinct.values()), tied)


def spare_for(target: Stored) -> Stored:
    """The same slice in new host memory."""
    tensor = target.slice.tensor
    return target._replace(slice=target.slice._replace(tensor=device.on_host(tensor.shape, tensor.dtype)))


def check_tied(target: Stored, spare: Stored) -> None:
    """`target` was filled under another name, and `spare` under its own."""
    pairs = zip(*(device.pieces(it.slice.tensor, _PIECE_ELEMENTS) for it in (target, spare)), strict=True)
    if any(bytes(bytes_of(found.cpu().contiguous())) != bytes(bytes_of(own)) for found, own in pairs):
        raise InvalidArgumentError(
            f"{target.name!r} is tied to another tensor here, but differs from it in the version: untie them"
        )


def _named_slices(
    model: Model, version: str, tensors: Mapping[str, TensorInfo], adapter_config: bytes | None
) -> Iterator[tuple[str, Slice]]:
    if isinstance(model, torch.nn.Module):
        if any(map(is_fsdp1, model.modules())):
            raise InvalidArgumentError(
                "FSDP1 gives only copies of its tensors: read into the model before you wrap it, or use fully_shard"
            )
        # A version that was published from a wrapper's state dict has the wrapper's names.
        if not is_transformers(outer := without_parallel(model)):
            state = state_of(outer)
            if {id(it) for name, it in state.items() if name in tensors} == set(map(id, state.values())):
                yield from ((name, it) for name in state if name in tensors for it in slices_of(name, state[name]))
                return

        has_adapter = peft_owner(model) is not None
        if adapter_config is not None and not has_adapter:
            raise InvalidArgumentError(
                f"version {version} is an adapter, but this {type(model).__name__} has none: "
                f"add one with get_peft_model and the version's {ADAPTER_CONFIG}"
            )
        # An adapter that was published as a state dict has PEFT's names, but no configuration.
        if has_adapter and (adapter_config is not None or all(it.startswith("base_model.") for it in tensors)):
            adapter = ActiveAdapter(model)
            adapter.check_fillable(version, tensors, adapter_config)
            yield from ((name, it) for name, own in adapter.tensors.items() for it in slices_of(name, own))
            return

    for weight in contents_of(model).weights:
        if weight.adapters:
            raise InvalidArgumentError(
                f"the LoRA adapter of {weight.name!r} would add to the version's weights: read into a model without it"
            )
        yield from ((cut.name, part) for cut, part in weight.parts())
        yield from ((name, part) for name in weight.aliases if name in tensors for part in weight.slices)


def _check_scales(named: list[tuple[str, Slice]], tensors: Mapping[str, TensorInfo], *, is_whole: bool) -> None:
    """A state dict may take quantized elements as they are, and their scale in another read."""
    scales: dict[str, list[str]] = {}
    for name in tensors:
        module, _, kind = name.rpartition(".")
        if ("scale" in kind and not kind.startswith("input")) or kind == "SCB":
            scales.setdefault(module, []).append(name)

    read = {name for name, _ in named}
    for name, part in named:
        stored, wanted = tensors[name].dtype, part.tensor.dtype
        if is_wide_float(stored) and wanted.itemsize == 1:
            raise InvalidArgumentError(
                f"{name!r} is {stored} in the version, and a cast to {wanted} would quantize it without a scale: "
                "read it into a type of 16 bits or more"
            )
        own = scales.get(name.rpartition(".")[0], [])
        is_quantized = stored.itemsize == 1 and stored != torch.bool and bool(own)
        if is_quantized and read.isdisjoint(own) and (is_whole or wanted != stored):
            raise InvalidArgumentError(
                f"{name!r} is quantized to {stored}, and means nothing without its scale {own[0]!r}: "
                "read into a model with the same quantization, or read both and multiply them"
            )
