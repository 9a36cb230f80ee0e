"""Tells vLLM the connector's name. vLLM calls this in each of its processes, also if it does not use Quarry."""

from contextlib import suppress


def register() -> None:
    """vLLM imports the connector only if its configuration names it."""
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    # A second call finds the name taken.
    with suppress(ValueError):
        KVConnectorFactory.register_connector("QuarryConnector", "quarry_store.vllm_connector", "QuarryConnector")
