"""Serializes the configuration of a Transformers model as `save_pretrained` would, without changing the model."""

import copy
import logging
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from .contents import Contents
from .tensors import is_wide_float

_logger = logging.getLogger("quarry_store")
_warned: WeakKeyDictionary[Any, set[str]] = WeakKeyDictionary()


def configuration_files(contents: Contents, dtype: Any) -> dict[str, bytes]:
    """Omits a file that cannot be serialized, because servers need only the tensors."""
    model = contents.transformers_model
    if model is None:
        return {}
    writers: dict[str, Callable[[], str | None]] = {
        "config.json": lambda: _config(contents, dtype),
        "generation_config.json": lambda: _generation_config(model),
    }
    files = {}
    for name, write in writers.items():
        try:
            if (text := write()) is not None:
                files[name] = text.encode()
        except Exception as error:
            if name not in _warned.setdefault(model, set()):
                _warned[model].add(name)
                _logger.warning("The versions of this %s will lack %s: %r", type(model).__name__, name, error)
    return files


def _config(contents: Contents, dtype: Any) -> str:
    model = contents.transformers_model
    config = copy.deepcopy(model.config)
    if dtype is not None and is_wide_float(dtype):
        for key in config.sub_configs:
            if (part := getattr(config, key, None)) is not None:
                part.dtype = dtype
    else:
        types = (it.tensor.dtype for weight in contents.weights if not weight.is_buffer for it in weight.slices)
        dtype = next(filter(is_wide_float, types), config.dtype)
    config.dtype = dtype
    # FSDP2 gives a model a class of its own.
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    # This names a file of the folder from which the model was loaded.
    vars(config).pop("transformers_weights", None)
    return str(config.to_json_string(use_diff=True))


def _generation_config(model: Any) -> str | None:
    if not model.can_generate():
        return None
    config = copy.deepcopy(model.generation_config)
    # `from_pretrained` would fail on a file that this refuses.
    config.validate()
    config.compile_config = None
    return str(config.to_json_string(use_diff=True))
