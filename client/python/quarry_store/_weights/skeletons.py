"""Builds a Transformers model again without memory, to see it as Transformers would load it."""

import copy
import re
from typing import Any
from weakref import WeakKeyDictionary

import torch

_float32: WeakKeyDictionary[Any, dict[Any, re.Pattern[str]]] = WeakKeyDictionary()


def skeleton(model: Any, dtype: Any = None) -> Any:
    """The model on the device `meta`, without wrappers or adapters. `None` if its configuration does not suffice."""
    kind: Any = next(it for it in type(model).__mro__ if it.__module__.startswith("transformers"))
    try:
        with torch.device("meta"):
            config, dtype = copy.deepcopy(model.config), dtype or torch.get_default_dtype()
            built = kind._from_config(config, dtype=dtype, attn_implementation="eager")
    except Exception:
        return None
    return built if next(built.parameters(), None) is not None else None


def kept_in_float32(model: Any, dtype: Any) -> re.Pattern[str]:
    """Finds the names in memory of the tensors that stay in float32 when Transformers loads the model as `dtype`."""
    known = _float32.setdefault(model, {})
    if dtype not in known:
        listed = [*(getattr(model, "_keep_in_fp32_modules_strict", None) or ())]
        if dtype != torch.bfloat16:
            listed += getattr(model, "_keep_in_fp32_modules", None) or ()
        patterns = [it.replace("*", ".*") for it in listed]
        # A module may also create a tensor with that type.
        if (built := skeleton(model, torch.bfloat16)) is not None:
            patterns += [f"^{re.escape(name)}$" for name, it in built.state_dict().items() if it.dtype == torch.float32]
        known[dtype] = re.compile("|".join(patterns) or "(?!)")
    return known[dtype]
