"""Decides whether a version looks like an accident. A caller who means it passes `force`. No I/O."""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from ..errors import InvalidArgumentError
from .contents import Weight
from .live.fit import check_fit
from .slices import TensorInfo

_FORCE = "Pass force=True to publish it anyway"


class Offer(NamedTuple):
    """The tensors of all ranks."""

    tensors: dict[str, TensorInfo]
    has_ties_removed: bool
    """Whether a head among them is one of its own. In a state dict, it may be the embedding under a second name."""


def check_magnitude(weight: Weight, magnitude: float, stored: Any) -> None:
    """`magnitude` is the largest of the weight's elements before the cast to `stored`."""
    if math.isinf(magnitude) and (weight.is_buffer or not weight.slices[0].shape):
        # Masks and bounds are infinite on purpose.
        return
    if not math.isfinite(magnitude):
        found = "NaN" if math.isnan(magnitude) else "an infinity"
        raise InvalidArgumentError(f"{weight.name!r} is not finite: it has {found}, as after a diverged step. {_FORCE}")
    if magnitude > torch.finfo(stored).max:
        raise InvalidArgumentError(
            f"{weight.name!r} has the magnitude {magnitude:g}, which is not finite in {stored}: "
            f"choose a dtype with a wider range. {_FORCE}"
        )


def check_not_empty(offer: Offer) -> None:
    if not any(math.prod(it.shape) for it in offer.tensors.values()):
        raise InvalidArgumentError(f"the model is empty: none of its tensors has an element. {_FORCE}")


def check_successor(offer: Offer, version: str, current: dict[str, TensorInfo]) -> None:
    """Raises if the servers of the current version could not take the offer."""

    def refusal(cause: object) -> InvalidArgumentError:
        return InvalidArgumentError(
            f"the servers of version {version} could not take this model: {cause}. {_FORCE}, and restart them"
        )

    # The trainer's configuration says nothing about the servers' model, so the names decide.
    try:
        check_fit(None, current, offer.tensors)
    except ValueError as error:
        raise refusal(error) from None
    if offer.has_ties_removed and _has_head(offer.tensors) and not _has_head(current):
        raise refusal("they tie lm_head.weight to the embedding, and the trainer does not")


def _has_head(names: Iterable[str]) -> bool:
    return any(name.endswith("lm_head.weight") for name in names)
