"""Takes the layers of PEFT out of a state dict, and merges LoRA into copies. The trainer's tensors never change."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from ..errors import InvalidArgumentError
from .checkpoint_names import Cut
from .slices import Slice
from .tensors import is_instance, is_wide_float

_LORA = "peft.tuners.lora.layer"
_MERGE_FIRST = "publish between merge_adapter() and unmerge_adapter(), or a copy after merge_and_unload()"
_PIECE_ELEMENTS = 16 << 20


class Factors(NamedTuple):
    """The update `scale * left @ right` of a whole matrix, or of one for each expert."""

    left: Any
    right: Any
    scale: float

    def of(self, cut: Cut) -> "Factors":
        if cut.expert is None:
            return self
        return Factors(self.left[cut.expert, cut.rows.start : cut.rows.stop], self.right[cut.expert], self.scale)


class Adapter(NamedTuple):
    """An active LoRA adapter of one tensor. `a` and `b` are as PEFT keeps them."""

    a: Any
    b: Any
    scale: float
    experts: int | None
    is_transposed: bool

    def gather(self) -> Factors:
        """For `DTensor`s, this is a collective of their ranks."""
        right, left = (it.full_tensor() if hasattr(it, "full_tensor") else it for it in (self.a, self.b))
        if self.experts is not None:
            right = right.reshape(self.experts, -1, right.shape[-1])
            left = left.reshape(len(left), -1, self.experts).permute(2, 0, 1)
        return Factors(right.mT, left.mT, self.scale) if self.is_transposed else Factors(left, right, self.scale)

    @property
    def shape(self) -> tuple[int, ...]:
        """That of its update."""
        matrix = (self.a.shape[-1], len(self.b)) if self.is_transposed else (len(self.b), self.a.shape[-1])
        return matrix if self.experts is None else (self.experts, *matrix)


def without_peft(state: Mapping[str, Any], modules: Mapping[str, Any]) -> Iterator[tuple[str, Any, list[Adapter]]]:
    """The tensors that the forward pass uses, each with its plain name and its adapters. `modules` are by prefix."""
    for key, tensor in state.items():
        if "peft" not in sys.modules:
            yield key, tensor, []
            continue
        name, prefix, layers = "", "", []
        while rest := key.removeprefix(prefix):
            step = _used_child(prefix, modules.get(prefix))
            if step is None:
                step = "".join(rest.partition(".")[:2])
                name += step
            elif rest.startswith(step):
                layers.append(prefix)
            else:
                break
            prefix += step
        else:
            yield name, tensor, [it for at in layers for it in _adapters(name, tensor, at, modules[at], state)]


def _used_child(prefix: str, module: Any) -> str | None:
    """The child with which a layer of PEFT computes. `None` for any other module."""
    if not any(it.__module__.startswith("peft.") for it in type(module).__mro__):
        return None
    if is_tuner(module):
        return "base_layer."
    if not is_instance(module, "peft.utils.other", "ModulesToSaveWrapper"):
        raise InvalidArgumentError(
            f"Quarry cannot merge PEFT's {type(module).__name__} at {prefix[:-1]!r}: "
            "publish a copy after merge_and_unload()"
        )
    active = module.active_adapters
    if module.disable_adapters or not active or any(it not in module.modules_to_save for it in active):
        return "original_module."
    return f"modules_to_save.{active[0]}."


def is_tuner(module: Any) -> bool:
    return is_instance(module, "peft.tuners.tuners_utils", "BaseTunerLayer")


def _adapters(name: str, tensor: Any, prefix: str, layer: Any, state: Mapping[str, Any]) -> Iterator[Adapter]:
    if not is_tuner(layer) or bool(layer.merged) != bool(layer.disable_adapters):
        return

    def refusal(what: str) -> InvalidArgumentError:
        return InvalidArgumentError(f"Quarry cannot merge the PEFT adapter of {name!r}, {what}: {_MERGE_FIRST}")

    if layer.merged:
        raise refusal("which is both merged and disabled")
    is_embedding, is_parameter = is_instance(layer, _LORA, "Embedding"), is_instance(layer, _LORA, "ParamWrapper")
    if not (is_embedding or is_parameter or is_instance(layer, _LORA, "Linear")):
        raise refusal(f"a {type(layer).__module__}.{type(layer).__name__}")
    if name.rpartition(".")[2] != (layer.parameter_name if is_parameter else "weight"):
        return

    for active in layer.active_adapters:
        if active not in (layer.lora_embedding_A if is_embedding else layer.lora_A):
            continue
        if active in layer.lora_variant or layer.lora_bias.get(active):
            raise refusal("which is a variant of LoRA such as DoRA, or has a bias")
        keys = (f"lora_embedding_{it}.{active}" if is_embedding else f"lora_{it}.{active}.weight" for it in "AB")
        a, b = (state[prefix + it].detach() for it in keys)
        if is_parameter and tensor.dim() == 3:
            is_transposed = not getattr(layer, "_did_swap_in_out_features", False)
            adapter = Adapter(a, b, layer.scaling[active], len(tensor), is_transposed)
        else:
            adapter = Adapter(a, b, layer.scaling[active], None, is_embedding or layer.fan_in_fan_out)
        if not is_wide_float(tensor.dtype) or adapter.shape != tuple(tensor.shape):
            raise refusal(f"whose weight is quantized or divided ({tensor.dtype}, {list(tensor.shape)})")
        yield adapter


def merged(target: Any, base: Slice, updates: Sequence[Factors]) -> Iterator[tuple[Any, Any]]:
    """Yields each piece of `target` with its merged elements, which are computed on the device of `base`."""
    tensor, offset, shape = base
    if not tensor.numel():
        return
    if tensor.dim() == 3:
        for number, matrix in enumerate(tensor):
            own = [it.of(Cut("", offset[0] + number, range(shape[1]))) for it in updates]
            yield from merged(target[number], Slice(matrix, offset[1:], shape[1:]), own)
        return

    (first_row, first_column), width = offset, tensor.shape[1]
    rows = max(_PIECE_ELEMENTS // width, 1)
    for start in range(0, len(tensor), rows):
        piece = tensor[start : start + rows].to(torch.promote_types(tensor.dtype, torch.float32), copy=True)
        for left, right, scale in updates:
            factors = left.narrow(0, first_row + start, len(piece)), right.narrow(1, first_column, width)
            # Autocast leaves operations in place alone.
            piece.addmm_(*(it.to(piece) for it in factors), alpha=scale)
        yield target[start : start + rows], piece
