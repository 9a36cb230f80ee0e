"""Lists what this process has of a module or a state dict, and which tensors of the checkpoint that makes."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from ..errors import InvalidArgumentError
from .adapters import Adapter, without_peft
from .checkpoint_names import Cut, checkpoint_cuts
from .slices import Model, Slice
from .tensors import slices_of
from .wrappers import is_fsdp1, is_transformers, modules_of, plain_name, unwrap


class Weight(NamedTuple):
    """A tensor as the model keeps it in memory."""

    name: str
    slices: list[Slice]
    cuts: Sequence[Cut]
    adapters: Sequence[Adapter] = ()
    is_buffer: bool = False
    aliases: Sequence[str] = ()
    """The other names of a tied weight, which a checkpoint omits."""

    def parts(self) -> Iterator[tuple[Cut, Slice]]:
        """This process's slices of the checkpoint's tensors, before any merge."""
        return ((cut, part) for cut in self.cuts for whole in self.slices if (part := cut.of(whole)) is not None)


class Contents(NamedTuple):
    weights: list[Weight]
    transformers_model: Any = None


def contents_of(model: Model) -> Contents:
    if isinstance(model, Mapping):
        return Contents([Weight(name, list(slices_of(name, it)), [Cut(name)]) for name, it in model.items()])
    if not isinstance(model, torch.nn.Module):
        raise TypeError(f"expected a module or a state dict, not {type(model).__name__}")

    inner, state = unwrap(model)
    tensors, adapters = {}, {}
    for name, tensor, own in without_peft(state, modules_of(inner)):
        if name not in (getattr(inner, "_keys_to_ignore_on_save", None) or ()):
            tensors[name], adapters[name] = tensor, own
    if any(map(is_fsdp1, model.modules())):
        _tie_again(inner, tensors)
    aliases = _aliases(inner, tensors)
    for name, others in aliases.items():
        if others and any(adapters[it] for it in (name, *others)):
            raise InvalidArgumentError(
                f"{name!r} is tied to {others[0]!r}, so no merge gives what their LoRA adapter computes: "
                "take them out of target_modules, or untie them"
            )

    if is_transformers(inner):
        _check_quantizer(inner)
        cuts = checkpoint_cuts(inner, {name: tuple(tensors[name].shape) for name in aliases})
    else:
        cuts = {name: [Cut(name)] for name in aliases}
    buffers = {plain_name(name) for name, _ in inner.named_buffers()}
    weights = [
        Weight(name, list(slices_of(name, tensors[name])), cuts[name], adapters[name], name in buffers, others)
        for name, others in aliases.items()
    ]
    return Contents(weights, inner if is_transformers(inner) else None)


def _tie_again(model: Any, tensors: dict[str, Any]) -> None:
    """FSDP1 gives each name a copy of its own."""
    for alias, name in getattr(model, "all_tied_weights_keys", {}).items():
        if alias in tensors and name in tensors and torch.equal(tensors[alias], tensors[name]):
            tensors[alias] = tensors[name]


def _aliases(model: Any, tensors: dict[str, Any]) -> dict[str, list[str]]:
    """The other names of each tensor. It keeps its first name that Transformers does not list as tied."""
    names: dict[int, list[str]] = {}
    for name, tensor in tensors.items():
        names.setdefault(id(tensor), []).append(name)
    tied = getattr(model, "all_tied_weights_keys", None) or getattr(model, "_tied_weights_keys", None) or ()
    for own in names.values():
        if len(own) > 1:
            own.sort(key=lambda name: any(re.search(it, name) for it in tied))
    return {first: others for first, *others in names.values()}


def _check_quantizer(model: Any) -> None:
    kinds = type(getattr(model, "hf_quantizer", None)).__mro__
    # The base class leaves the state dict as it is.
    if sum("get_state_dict_and_metadata" in vars(it) for it in kinds) > 1:
        raise InvalidArgumentError(
            f"{kinds[0].__name__} converts the tensors when it saves them: "
            "pass a state dict with the checkpoint's names in place of the module"
        )
