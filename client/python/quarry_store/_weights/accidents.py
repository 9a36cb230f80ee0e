"""Decides whether a version looks like an accident. A caller who means it passes `force`. No I/O."""

import math
import re
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch

from ..errors import InvalidArgumentError
from .contents import Weight
from .live.fit import check_fit
from .slices import TensorInfo

_FORCE = "Pass force=True to publish it anyway"
_DRAFT_LAYER = re.compile(r"model\.layers\.(\d+)\.eh_proj\.")


class Offer(NamedTuple):
    """The tensors of all ranks."""

    tensors: dict[str, TensorInfo]
    has_ties_removed: bool
    """Whether a head among them is one of its own. In a state dict, it may be the embedding under a second name."""
    is_adapter: bool


def check_magnitude(weight: Weight, magnitude: float, stored: Any) -> None:
    """`magnitude` is the largest of the weight's elements before the cast to `stored`."""
    if math.isinf(magnitude) and (weight.is_buffer or not weight.slices[0].shape):
        # Masks and bounds are infinite on purpose.
        return
    if not math.isfinite(magnitude):
        found = "NaN" if math.isnan(magnitude) else "an infinity"
        raise InvalidArgumentError(
            f"{weight.name!r} is not finite: it has {found}, as after a diverged step. The servers keep their version, "
            "so resume the training from a checkpoint. With force=True, they would take this one in its place"
        )
    if magnitude > torch.finfo(stored).max:
        raise InvalidArgumentError(
            f"{weight.name!r} has the magnitude {magnitude:g}, which is not finite in {stored}: "
            f"choose a dtype with a wider range. {_FORCE}"
        )


def check_not_empty(offer: Offer) -> None:
    if not any(math.prod(it.shape) for it in offer.tensors.values()):
        raise InvalidArgumentError(f"the model is empty: none of its tensors has an element. {_FORCE}")


def check_kind(offer: Offer, version: str, *, is_adapter: bool) -> None:
    """A server follows either a whole model or an adapter."""
    if offer.is_adapter and not is_adapter:
        raise InvalidArgumentError(
            f"version {version} is a whole model, whose servers could not take an adapter: publish the adapter under "
            "a name of its own, or leave adapter=True out to merge it into the model"
        )
    if is_adapter and not offer.is_adapter:
        raise InvalidArgumentError(
            f"version {version} is an adapter, whose servers could not take a whole model: pass adapter=True, "
            "or publish the model under a name of its own"
        )


def check_successor(offer: Offer, version: str, current: dict[str, TensorInfo]) -> None:
    """Raises if servers that have started with the tensors `current` of `version` could not take the offer."""
    try:
        check_fit(_servers_config(offer, current), current, offer.tensors)
    except ValueError as error:
        remedy = _remedy(offer, current)
        raise InvalidArgumentError(
            f"servers of version {version} could not take this model: {error}. {remedy}"
        ) from None


def _remedy(offer: Offer, current: dict[str, TensorInfo]) -> str:
    if not offer.has_ties_removed and current.keys().isdisjoint(offer.tensors):
        return "If this is the state dict of a wrapper, such as PEFT's, pass the module. For another model, force=True"
    if _has_head(offer.tensors) and not _has_head(current) and len(offer.tensors) == len(current) + 1:
        return "Tie the head, or pass force=True and restart them with tie_word_embeddings false in config.json"
    return f"{_FORCE}, and restart them"


def _servers_config(offer: Offer, current: dict[str, TensorInfo]) -> Any:
    """What the names show of it. The trainer's own configuration would excuse a model with too few layers."""
    drafts = [int(found[1]) for name in (*current, *offer.tensors) if (found := _DRAFT_LAYER.match(name))]
    # In doubt, the servers decide about a head.
    has_own_head = _has_head(offer.tensors) and (offer.has_ties_removed or _has_head(current))
    return SimpleNamespace(tie_word_embeddings=not has_own_head, num_hidden_layers=min(drafts, default=None))


def _has_head(names: Iterable[str]) -> bool:
    return any(name.endswith("lm_head.weight") for name in names)
