"""One worker's side of adapters: it fetches a version in the background, and keeps its tensors in host memory.

vLLM reads an adapter again after it has evicted it. The hook at the end of this file gives it the kept tensors, so that
needs neither the cluster nor a folder. The executor calls `stage`, `load` and `free` on the worker's own thread.
"""

import re
import textwrap
import time
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any, TypedDict

import torch

from ..fetch import Fetch, Progress
from ..source import Source, logger
from ..stage import stream
from .fit import read_config, unused_tensors
from .hooks import LoRARequest, WorkerLoRAManager, _TensorLoRARequest
from .paths import path_of, version_at

_CAUSE_CHARACTERS_MAX = 400
# vLLM lists all modules of the model before the adapter's, which a report would cut off.
_KNOWN_MODULES = re.compile(r"While loading LoRA, expected target modules in \{.*?\} but received")


class Outcome(TypedDict):
    """One worker's load of a version."""

    failure: str | None
    is_unfit: bool
    """Whether the failure would be the same at another try."""
    unused: list[str]
    """The tensors for which this worker has no layer. Another stage of a pipeline may have it."""


@dataclass
class _Adapter:
    version: str
    config: dict[str, Any]
    tensors: dict[str, Any]
    unused: list[str] | None = None
    """Set by the first load."""


_fetches: dict[str, Fetch[_Adapter]] = {}
"""By the name under which the server offers the adapter."""
_loaded: dict[int, _Adapter] = {}
"""By vLLM's number, which the front end never uses twice."""


def stage(worker: Any, name: str, source: list[str | None], version: str) -> Progress:
    if name not in _fetches:
        _fetches[name] = Fetch(lambda it: _fetch(_source(*source), it))
    return _fetches[name].advance(version)


def load(worker: Any, name: str, version: str, number: int, is_3d: bool) -> Outcome:
    """Puts the staged version into a slot. It raises nothing, so that the executor gets the reply of each worker."""
    try:
        adapter = _loaded[number] = _fetches[name].take(version)
        worker.add_lora(LoRARequest(name, number, path_of(version), is_3d_lora_weight=is_3d))
    except Exception as error:
        may_pass = number not in _loaded or isinstance(error, MemoryError | torch.OutOfMemoryError)
        cause = _KNOWN_MODULES.sub("the served model lacks the modules", str(error) or repr(error))
        cause = textwrap.shorten(cause, _CAUSE_CHARACTERS_MAX)
        return Outcome(failure=cause, is_unfit=not may_pass, unused=[])
    return Outcome(failure=None, is_unfit=False, unused=adapter.unused or [])


def free(worker: Any, number: int) -> None:
    worker.remove_lora(number)
    _loaded.pop(number, None)


@cache
def _source(url: str, cluster: str | None, credentials: str | None) -> Source:
    return Source(url, cluster, credentials)


def _fetch(source: Source, version: str) -> _Adapter:
    began = time.monotonic()
    with source.weights.open(version) as held:
        config = read_config(held.files(), held.tensors)
        tensors = dict(stream(held, held.tensors))
    logger.info("Quarry staged %.1f MiB of version %s in %.2f s.", held.size / 2**20, version, time.monotonic() - began)
    return _Adapter(version, config, tensors)


_load_from_files = WorkerLoRAManager._load_adapter


@wraps(_load_from_files)
def _load_adapter(manager: Any, lora_request: Any) -> Any:
    version, number = version_at(lora_request.lora_path), lora_request.lora_int_id
    if version is None:
        return _load_from_files(manager, lora_request)
    adapter = _loaded.get(number)
    if adapter is None or adapter.version != version:
        raise RuntimeError(f"this worker does not hold version {version} of the adapter {lora_request.lora_name!r}")

    request = _TensorLoRARequest(
        *(lora_request.lora_name, number, lora_request.lora_path),
        is_3d_lora_weight=lora_request.is_3d_lora_weight,
        # vLLM scales the tensors in place.
        _lora_tensors={name: it.clone() for name, it in adapter.tensors.items()},
        _peft_config=adapter.config,
    )
    lora = _load_from_files(manager, request)
    if adapter.unused is None:
        adapter.unused = unused_tensors(manager._adapter_manager, lora, adapter.tensors)
    return lora


WorkerLoRAManager._load_adapter = _load_adapter
