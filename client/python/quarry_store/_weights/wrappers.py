"""Finds the model inside its wrappers, and its state dict without their names."""

import re
from typing import Any, NamedTuple

import torch

from ..errors import InvalidArgumentError
from .tensors import is_instance

# These wrappers may also stand around any layer.
_WRAPPED = re.compile(r"(?<![^.])(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
# These two remove their names from a state dict themselves.
_HIDDEN = re.compile(r"(?<![^.])(_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")


class Unwrapped(NamedTuple):
    model: Any
    state: dict[str, Any]


def is_transformers(module: Any) -> bool:
    return is_instance(module, "transformers.modeling_utils", "PreTrainedModel")


def is_fsdp1(module: Any) -> bool:
    return is_instance(module, "torch.distributed.fsdp", "FullyShardedDataParallel")


def modules_of(model: Any) -> dict[str, Any]:
    """All modules by their prefix in the state dict. Of a wrapped one, this is the innermost."""
    return {plain_name(f"{name}." if name else ""): it for name, it in model.named_modules(remove_duplicate=False)}


def plain_name(name: str) -> str:
    return _WRAPPED.sub("", name)


def without_parallel(model: Any) -> Any:
    """Removes only `DistributedDataParallel` and `torch.compile`."""
    while isinstance(model, torch.nn.parallel.DistributedDataParallel) or "_orig_mod" in model._modules:
        model = model._modules.get("_orig_mod", model._modules.get("module"))
    return model


def state_of(model: Any) -> dict[str, Any]:
    """With FSDP1, this is a collective."""
    return {plain_name(name): it for name, it in _tensors_of(model).items()}


def unwrap(outer: Any) -> Unwrapped:
    modules = modules_of(without_parallel(outer))
    model = modules[_prefix_of_model(modules)]
    state = {plain_name(name): it for name, it in state_inside(outer, model).items()}
    for name, tensor in state.items():
        check_whole(name, tensor, is_transformers_model=is_transformers(model))
    return Unwrapped(model, state)


def peft_owner(outer: Any) -> Any:
    """The `PeftModel`, or else the model to which adapters were added in place, or else `None`."""
    modules = modules_of(without_parallel(outer))
    for module in modules.values():
        if is_instance(module, "peft.peft_model", "PeftModel"):
            return module
    model = modules[_prefix_of_model(modules)]
    return model if getattr(model, "peft_config", None) else None


def state_inside(outer: Any, model: Any) -> dict[str, Any]:
    """The state dict of a submodule. Refuses a wrapper with parameters of its own, which may change its answers."""
    outer = without_parallel(outer)
    path = next(f"{name}." if name else "" for name, it in outer.named_modules() if it is model)
    # Only FSDP1 itself can restore the tensors that it has flattened.
    if any(is_fsdp1(it) and any(inner is model for inner in it.modules()) for it in outer.modules()):
        whole, prefix = _tensors_of(outer), _HIDDEN.sub("", path)
        others = [name for name in whole if not name.startswith(prefix)]
        state = {name.removeprefix(prefix): it for name, it in whole.items()}
    else:
        state = _tensors_of(model)
        own = {id(it) for it in model.parameters()}
        others = [name for name, it in outer.named_parameters() if id(it) not in own]
    if others:
        raise InvalidArgumentError(
            f"the wrapper {type(outer).__name__} has {others[0]!r}, which no checkpoint of its {type(model).__name__} "
            f"has: pass its submodule {plain_name(path)[:-1]!r} for that checkpoint, or its state_dict() for its own "
            "names"
        )
    return state


def _tensors_of(model: Any) -> dict[str, Any]:
    return {name: it for name, it in model.state_dict(keep_vars=True).items() if isinstance(it, torch.Tensor)}


def _prefix_of_model(modules: dict[str, Any]) -> str:
    """That of the largest Transformers model, or else of the module that PEFT wraps, or else of the whole."""
    sizes = {prefix: len(list(it.modules())) for prefix, it in modules.items() if is_transformers(it)}
    if sizes:
        return max(sizes, key=sizes.__getitem__)
    is_peft = is_instance(modules.get("base_model."), "peft.tuners.tuners_utils", "BaseTuner")
    return "base_model.model." if is_peft else ""


def check_whole(name: str, tensor: Any, *, is_transformers_model: bool) -> None:
    is_flat = name.endswith("_flat_param") or getattr(tensor, "_fsdp_flattened", False)
    if is_flat or is_instance(tensor, "torch.distributed._shard.sharded_tensor", "ShardedTensor"):
        raise InvalidArgumentError(
            f"FSDP1 gives only a shard of {name!r}: pass the outermost wrapper with StateDictType.FULL_STATE_DICT, "
            "or use fully_shard"
        )
    is_parameter = isinstance(tensor, torch.nn.Parameter)
    if is_parameter and tensor.shape == (0,) and (is_transformers_model or hasattr(tensor, "ds_id")):
        raise InvalidArgumentError(
            f"{name!r} is an empty placeholder, as under DeepSpeed's ZeRO-3: gather the parameters around this call"
        )
