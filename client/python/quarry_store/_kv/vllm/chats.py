"""Keeps a chat's `kv_transfer_params` from replacing its messages, and so its system prompt.

vLLM takes `prompt_token_ids` from those parameters under every connector, except those that it knows as mere caches.
"""

from contextlib import suppress


def guard_messages(connector: str) -> None:
    """Adds `connector` to those caches. The API server imports a connector's module while it builds its configuration.

    LMCache's connector runs under releases of vLLM that may lack the list.
    """
    with suppress(ImportError, AttributeError):
        from vllm.renderers import online_renderer

        online_renderer._OFFLOAD_ONLY_CONNECTORS |= {connector}
