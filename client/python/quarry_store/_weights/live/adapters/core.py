"""The front end calls these functions as methods of an engine's core. They run between two of its steps.

They call the executor directly, because the hooks for KV keys would count a call of the core's as an update of the base
model. Every vLLM process imports this file, so `rank` is imported only at the first call.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any

from ....errors import ConfigurationError
from .paths import is_url, version_at


def quarry_stage_adapter(core: Any, name: str, source: list[str | None], version: str) -> Any:
    """The `Progress` of each worker."""
    from .rank import stage

    return core.model_executor.collective_rpc(stage, args=(name, source, version))


def quarry_load_adapter(core: Any, name: str, version: str, number: int, is_3d: bool) -> Any:
    """The `Outcome` on each worker. None if the engine sleeps, and so has no memory for its slots."""
    from .rank import load

    if core.model_executor.is_sleeping:
        return None
    return core.model_executor.collective_rpc(load, args=(name, version, number, is_3d))


def quarry_free_adapter(core: Any, number: int) -> bool:
    """Returns false while a request has the adapter. The engine may learn of a request's end after the front end."""
    from .rank import free

    if any(it.lora_request and it.lora_request.lora_int_id == number for it in core.scheduler.requests.values()):
        return False
    core.model_executor.collective_rpc(free, args=(number,))
    return True


def refusing_urls(add_lora: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps the core's own way to load an adapter, which would take a URL for a repository of Hugging Face."""

    @wraps(add_lora)
    def check_and_add(core: Any, lora_request: Any) -> Any:
        name, path = lora_request.lora_name, lora_request.lora_path
        if is_url(path) or version_at(path):
            raise ConfigurationError(
                f"cannot load the adapter {name!r} from {path}: start `vllm serve` with VLLM_PLUGINS=quarry and "
                f"--lora-modules {name}={path if is_url(path) else 'quarry://NAMESPACE/MODEL'}, "
                "and without gRPC or the Rust front end"
            )
        return add_lora(core, lora_request)

    return check_and_add


METHODS = quarry_stage_adapter, quarry_load_adapter, quarry_free_adapter
