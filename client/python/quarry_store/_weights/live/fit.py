"""Decides before a pause whether a version can replace the one that a model has. No I/O.

An engine would keep the old values of a missing tensor, or fail on an unknown one when the old weights are gone.
It would also cast between quantized and plain values without their scale.
"""

import re
from typing import Any

from ..slices import TensorInfo

ADAPTER_CONFIG = "adapter_config.json"
"""A version is an adapter exactly if it has this file."""

_LAYER = re.compile(r"^model\.layers\.(\d+)\.")
_UNUSED = re.compile(r"(^|\.)(mtp\.|rotary_emb\.)")
_WEIGHTS = ("weight", "qweight", "weight_packed")
_SCALES = ("weight_scale", "weight_scale_inv", "scales")


class UnfitError(ValueError):
    """A model cannot take a version, and another try would not change that."""


def refusal(version: str, cause: object) -> str:
    return f"version {version} is refused: {cause}"


def check_fit(config: Any, loaded: dict[str, TensorInfo], offered: dict[str, TensorInfo]) -> None:
    """Raises unless both have the same names, shapes and quantized types. `config` is from Transformers, or None."""
    shapes = [{name: info.shape for name, info in it.items() if _is_used(config, name)} for it in (loaded, offered)]
    differing = sorted(name for name in {*shapes[0], *shapes[1]} if shapes[0].get(name) != shapes[1].get(name))
    if differing:
        # A tensor that both have says most about the cause.
        name = min(differing, key=lambda name: any(name not in it for it in shapes))
        old, new = (it.get(name, "absent") for it in shapes)
        raise UnfitError(f"{name} is {new}, but {old} in the served model (tensors that differ: {len(differing)})")
    for name in shapes[0]:
        had, has = loaded[name], offered[name]
        if has.dtype != had.dtype and not (_is_plain(has) and _is_plain(had)):
            raise UnfitError(f"a tensor's quantization differs: {name} is {has.dtype}, not {had.dtype}")


def check_scales(config: Any, tensors: dict[str, TensorInfo]) -> None:
    """Raises if a weight lacks a scale although its neighbors have one, or has one although it is not quantized.

    An engine fuses neighbors, such as `q_proj` and `k_proj`, and reports their scale as loaded once it has any part.
    """
    names = {name: name.rpartition(".") for name in tensors if _is_used(config, name)}
    scaled = {module for module, _, kind in names.values() if kind in _SCALES}
    parents = {module.rpartition(".")[0] for module in scaled}
    for name, (module, _, kind) in names.items():
        if kind in _WEIGHTS and module.rpartition(".")[0] in parents and _is_plain(tensors[name]) == (module in scaled):
            raise UnfitError(f"{name} is {tensors[name].dtype}, but has {'a' if module in scaled else 'no'} scale")


def _is_plain(info: TensorInfo) -> bool:
    return bool(info.dtype.is_floating_point and info.dtype.itemsize > 1)


def _is_used(config: Any, name: str) -> bool:
    """A model's files and its trainer often disagree about the others: a tied head, and layers that only draft."""
    if name.endswith("lm_head.weight"):
        return not getattr(config, "tie_word_embeddings", False)
    if layer := _LAYER.match(name):
        layers = getattr(config, "num_hidden_layers", None)
        if layers is not None and int(layer[1]) >= layers:
            return False
    return not _UNUSED.search(name)
