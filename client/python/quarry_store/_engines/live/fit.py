"""Decides before a pause whether a version can replace the one that a model has. No I/O.

An engine would keep the old values of a missing tensor, or fail on an unknown one when the old weights are gone.
"""

import re
from typing import Any

from ..._weights.slices import TensorInfo

_LAYER = re.compile(r"^model\.layers\.(\d+)\.")
_UNUSED = re.compile(r"(^|\.)(mtp\.|rotary_emb\.)")


def check_fit(config: Any, loaded: dict[str, TensorInfo], offered: dict[str, TensorInfo]) -> None:
    """Raises unless both have the same names and shapes. `config` is the model's, from Transformers."""
    shapes = [{name: info.shape for name, info in it.items() if _is_used(config, name)} for it in (loaded, offered)]
    differing = sorted(name for name in {*shapes[0], *shapes[1]} if shapes[0].get(name) != shapes[1].get(name))
    if differing:
        old, new = (it.get(differing[0], "absent") for it in shapes)
        raise ValueError(f"{len(differing)} tensors do not fit the served ones: {differing[0]} is {new}, not {old}")


def _is_used(config: Any, name: str) -> bool:
    """A model's files and its trainer often disagree about the others: a tied head, and layers that only draft."""
    if name.endswith("lm_head.weight"):
        return not getattr(config, "tie_word_embeddings", False)
    if layer := _LAYER.match(name):
        layers = getattr(config, "num_hidden_layers", None)
        if layers is not None and int(layer[1]) >= layers:
            return False
    return not _UNUSED.search(name)
