"""Registers the connector, its early check, and live weights. vLLM calls this in each process, also without Quarry."""

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any

from .._weights.live.vllm_settings import LOAD_FORMAT, has_plugin

_CONNECTOR = "QuarryConnector"


def register() -> None:
    """vLLM imports the connector only if its configuration names it."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.model_executor.model_loader import register_model_loader
    from vllm.v1.engine.core import EngineCore, EngineCoreProc
    from vllm.v1.engine.core_client import MPClient
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    from .._weights.live import vllm_gate
    from .._weights.live.adapters import core as adapters
    from .._weights.live.vllm_loader import QuarryLoader

    # A second call finds the name taken.
    with suppress(ValueError):
        KVConnectorFactory.register_connector(_CONNECTOR, "quarry_store.vllm_connector", _CONNECTOR)
        register_model_loader("quarry")(QuarryLoader)
        WorkerWrapperBase.init_device = _checking_connector(WorkerWrapperBase.init_device)
        EngineCore.add_lora = adapters.refusing_urls(EngineCore.add_lora)
        MPClient.shutdown = _letting_workers_sign_off(MPClient.shutdown)
    for method in (*vllm_gate.METHODS, *adapters.METHODS):
        setattr(EngineCoreProc, method.__name__, method)


def _letting_workers_sign_off(shutdown: Callable[..., None]) -> Callable[..., None]:
    """Without the plug-in, a worker has entered the server in its model's list, and must take it off again.

    vLLM's default timeout of 0 kills the workers at once. With none, they get a few seconds, and still abort requests.
    """

    @wraps(shutdown)
    def shut_down(client: Any, timeout: float | None = None) -> None:
        is_listed_by_worker = client.vllm_config.load_config.load_format == LOAD_FORMAT and not has_plugin()
        shutdown(client, None if is_listed_by_worker and timeout == 0 else timeout)

    return shut_down


def _checking_connector(init_device: Callable[..., Any]) -> Callable[..., Any]:
    """vLLM constructs a connector only after the weights have loaded, which can take many minutes.

    The check connects, so it runs in the workers: the API server's host may have no access to the cluster.
    """

    @wraps(init_device)
    def init_and_check(worker: Any, *arguments: Any, **options: Any) -> Any:
        result = init_device(worker, *arguments, **options)
        _check_connector(worker.vllm_config)
        return result

    return init_and_check


def _check_connector(config: Any) -> None:
    outer = config.kv_transfer_config
    if outer is None:
        return
    is_multi = outer.kv_connector == "MultiConnector"
    for connector in outer.kv_connector_extra_config.get("connectors", []) if is_multi else [vars(outer)]:
        if connector.get("kv_connector") == _CONNECTOR:
            from .._kv.vllm.connector.compat import VLLM

            with VLLM.starting():
                from .._kv.vllm.connector.settings import check_policy, check_settings

                if is_multi:
                    check_policy(outer)
                check_settings(config, connector.get("kv_connector_extra_config", {}))
