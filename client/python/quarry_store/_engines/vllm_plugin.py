"""Registers the connector and the loader. vLLM calls this in each of its processes, also if it does not use Quarry."""

from contextlib import suppress


def register() -> None:
    """vLLM imports the connector only if its configuration names it."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
    from vllm.model_executor.model_loader import register_model_loader
    from vllm.v1.engine.core import EngineCoreProc

    from .._weights.live.vllm_gate import METHODS
    from .._weights.live.vllm_loader import QuarryLoader

    # A second call finds the name taken.
    with suppress(ValueError):
        KVConnectorFactory.register_connector("QuarryConnector", "quarry_store.vllm_connector", "QuarryConnector")
        register_model_loader("quarry")(QuarryLoader)
    for method in METHODS:
        setattr(EngineCoreProc, method.__name__, method)
