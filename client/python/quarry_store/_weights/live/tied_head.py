"""A model with a tied head computes its logits with the embedding. A version may still have a head, if it is a copy."""

import re
from collections import Counter
from typing import Any

from ..._core.device import on_host
from ..handle import HeldVersion
from ..slices import Slice, TensorInfo
from .fit import UnfitError

# Each tensor has this many tiles along a dimension, so the ranks together read each of them once.
_PIECES = 8
_HEAD = re.compile(r"(^|\.)lm_head\.(q?weight|weight_packed)$")
_EMBEDDING = re.compile(r"(emb\w*|wte|shared)\.weight$")


def is_tied(config: Any, model: Any) -> bool:
    """Some configurations of several models say so although their language model has a head of its own."""
    parameters = dict(model.named_parameters(remove_duplicate=False))
    names = Counter(map(id, parameters.values()))
    has_own = any(_HEAD.search(name) and names[id(it)] == 1 for name, it in parameters.items())
    says_so = any(getattr(it, "tie_word_embeddings", False) for it in (config, getattr(config, "text_config", None)))
    return says_so and not has_own


def without_head(version: HeldVersion, rank: int, ranks: int) -> dict[str, TensorInfo]:
    """The tensors that a tied model loads. Raises if this rank's share of the head differs from the embedding."""
    tensors = dict(version.tensors)
    embeddings = sorted(filter(_EMBEDDING.search, tensors), key=len)
    for head in list(filter(_HEAD.search, tensors)) if embeddings else ():
        shape = tensors.pop(head).shape
        alike = [it for it in embeddings if tensors[it].shape == shape]
        if not any(_are_equal(version, head, it, range(rank, _PIECES, ranks)) for it in alike):
            raise UnfitError(
                f"{head} differs from the tied embedding. Tie them in the trainer, "
                "or restart with tie_word_embeddings false in config.json"
            )
    return tensors


def _are_equal(version: HeldVersion, head: str, embedding: str, pieces: range) -> bool:
    rows, *rest = shape = version.tensors[head].shape
    step = -(-rows // _PIECES)
    for start in (it * step for it in pieces if it * step < rows):
        size = min(step, rows - start), *rest
        parts = {name: on_host(size, version.tensors[name].dtype) for name in (head, embedding)}
        version.read_into({name: Slice(it, [start, *(0 for _ in rest)], shape) for name, it in parts.items()})
        narrow, wide = sorted(parts.values(), key=lambda it: it.element_size())
        if not narrow.equal(wide.to(narrow.dtype)):
            return False
    return True
