"""Marks the model's name in an engine's requests to each of its LMCache servers.

An engine that spans hosts has one server on each. Every server numbers its ranks from 0, so the chunks of different
ranks would get equal keys in Quarry. The mark therefore has the position of the server.
"""

import dataclasses
from typing import Any

from .marks import mark


def mark_worker(worker: Any) -> None:
    """`worker` is an `LMCacheMPWorkerAdapter` that has not registered its KV cache yet."""
    ranks = worker.parallel_strategy
    server = ranks.vllm_worker_id // (ranks.vllm_world_size // ranks.n_servers)
    worker.model_name = _marked_name(worker, server)


def mark_scheduler(scheduler: Any) -> None:
    """`scheduler` is an `LMCacheMPSchedulerAdapter`, which sends one key to all servers."""
    for server, (url, client) in enumerate(scheduler.req_clients.items()):
        if server > 0:
            scheduler.req_clients[url] = _RenamingClient(client, _marked_name(scheduler, server))
    scheduler.model_name = _marked_name(scheduler, 0)


def _marked_name(adapter: Any, server: int) -> str:
    # With only MLA layers, every server holds the same chunks.
    return mark(adapter.model_name, 0 if adapter.parallel_strategy.mla_only else server)


class _RenamingClient:
    """The client of one server. It replaces the model's name in the two requests that carry a key."""

    def __init__(self, client: Any, model_name: str) -> None:
        self._client = client
        self._model_name = model_name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def lookup(self, key: Any, *arguments: Any, **options: Any) -> Any:
        return self._client.lookup(self._renamed(key), *arguments, **options)

    def free_lookup_locks(self, key: Any, *arguments: Any, **options: Any) -> Any:
        return self._client.free_lookup_locks(self._renamed(key), *arguments, **options)

    def _renamed(self, key: Any) -> Any:
        return dataclasses.replace(key, model_name=self._model_name)
