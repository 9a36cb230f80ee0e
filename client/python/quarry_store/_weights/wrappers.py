"""Finds the model inside its wrappers, and its state dict without their names."""

import re
from typing import Any, NamedTuple

import torch

from ..errors import InvalidArgumentError
from .tensors import is_instance

# These wrappers may also stand around any layer.
_WRAPPED = re.compile(r"(?<![^.])(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")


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
    state = model.state_dict(keep_vars=True)
    return {plain_name(name): it for name, it in state.items() if isinstance(it, torch.Tensor)}


def unwrap(outer: Any) -> Unwrapped:
    """Refuses a wrapper with parameters of its own, which may change the model's answers."""
    outer = without_parallel(outer)
    modules = modules_of(outer)
    prefix = _prefix_of_model(modules)
    model = modules[prefix]
    # Only FSDP1 itself can restore the tensors that it has flattened.
    if any(is_fsdp1(it) and any(inner is model for inner in it.modules()) for it in outer.modules()):
        whole = state_of(outer)
        others = [name for name in whole if not name.startswith(prefix)]
        state = {name.removeprefix(prefix): it for name, it in whole.items()}
    else:
        state = state_of(model)
        own = {id(it) for it in model.parameters()}
        others = [name for name, it in outer.named_parameters() if id(it) not in own]
    if others:
        raise InvalidArgumentError(
            f"the wrapper {type(outer).__name__} has {others[0]!r}, which no checkpoint of its {type(model).__name__} "
            f"has: pass its submodule {prefix[:-1]!r} for that checkpoint, or its state_dict() for its own names"
        )
    for name, tensor in state.items():
        _check_whole(name, tensor, model)
    return Unwrapped(model, state)


def _prefix_of_model(modules: dict[str, Any]) -> str:
    """That of the largest Transformers model, or else of the module that PEFT wraps, or else of the whole."""
    sizes = {prefix: len(list(it.modules())) for prefix, it in modules.items() if is_transformers(it)}
    if sizes:
        return max(sizes, key=sizes.__getitem__)
    is_peft = is_instance(modules.get("base_model."), "peft.tuners.tuners_utils", "BaseTuner")
    return "base_model.model." if is_peft else ""


def _check_whole(name: str, tensor: Any, model: Any) -> None:
    is_flat = name.endswith("_flat_param") or getattr(tensor, "_fsdp_flattened", False)
    if is_flat or is_instance(tensor, "torch.distributed._shard.sharded_tensor", "ShardedTensor"):
        raise InvalidArgumentError(
            f"FSDP1 gives only a shard of {name!r}: pass the outermost wrapper with StateDictType.FULL_STATE_DICT, "
            "or use fully_shard"
        )
    is_parameter = isinstance(tensor, torch.nn.Parameter)
    if is_parameter and tensor.shape == (0,) and (is_transformers(model) or hasattr(tensor, "ds_id")):
        raise InvalidArgumentError(
            f"{name!r} is an empty placeholder, as under DeepSpeed's ZeRO-3: gather the parameters around this call"
        )
