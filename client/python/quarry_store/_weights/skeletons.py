"""Builds a Transformers model again without memory, to see it as Transformers would load it."""

import copy
import re
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch

from ..errors import InvalidArgumentError

_float32: WeakKeyDictionary[Any, dict[Any, re.Pattern[str]]] = WeakKeyDictionary()


def skeleton(model: Any, dtype: Any = None) -> Any:
    """The model on the device `meta`, without wrappers or adapters. `None` if its configuration does not suffice."""
    # FSDP2 gives a model a class of its own. A user's subclass may need arguments, and its base class then serves.
    for kind in type(model).__mro__:
        if hasattr(kind, "_from_config") and not kind.__module__.startswith("torch."):
            with suppress(Exception), torch.device("meta"):
                config = copy.deepcopy(model.config)
                built = kind._from_config(config, dtype=dtype or torch.get_default_dtype(), attn_implementation="eager")
                if next(built.parameters(), None) is not None:
                    return built
    return None


def kept_in_float32(model: Any, dtype: Any) -> re.Pattern[str]:
    """Finds the names in memory of the tensors that stay in float32 when Transformers loads the model as `dtype`."""
    known = _float32.setdefault(model, {})
    if dtype not in known:
        listed = [*(getattr(model, "_keep_in_fp32_modules_strict", None) or ())]
        if dtype != torch.bfloat16:
            listed += getattr(model, "_keep_in_fp32_modules", None) or ()
        patterns = [it.replace("*", ".*") for it in listed]
        # A module may also create a tensor with that type.
        if (built := skeleton(model, torch.bfloat16)) is None:
            raise InvalidArgumentError(
                f"a {type(model).__name__} cannot be built from its configuration alone, so Quarry cannot tell which "
                "of its tensors must stay in float32: leave dtype out, or pass a state dict that you have cast"
            )
        patterns += [f"^{re.escape(name)}$" for name, it in built.state_dict().items() if it.dtype == torch.float32]
        known[dtype] = re.compile("|".join(patterns) or "(?!)")
    return known[dtype]
