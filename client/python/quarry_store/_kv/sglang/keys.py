"""The part of a key that all pools of an SGLang rank have in common.

`weights` says whether the rank may share. `pools` adds the pool and the rank's share of the heads.
SGLang's page hash adds the tokens, the LoRA ID and the cache salt.
"""

import json
import logging
import threading
import uuid
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host import HostKVCache

from ..identity.digest import Identity
from ..identity.hooks import Call
from ..identity.plain import NamedList
from ..identity.sharing import UNVERSIONED, Sharing
from .compat import CONTROLLER, HYBRID_CONTROLLER, RADIX_CACHE, backend_of
from .weights import HOOKS, Server

_CLEAR_AGAIN = "Its pages were not cleared. Send POST /hicache/storage-backend/clear again."

_logger = logging.getLogger("quarry_store")


class Scope(NamedTuple):
    """Where the pages of one state of the weights are stored: under which keys, and in which block group."""

    prefix: str
    """Begins the key of each page."""
    group: str
    """Names the model and its weights, but neither the rank nor the page format."""


class Keys:
    """The keys of one rank. `pages` describes the KV pool's pages, and `run` names the training run."""

    def __init__(
        self, config: HiCacheStorageConfig, kv_pool: HostKVCache, pages: object, namespace: str, run: str | None
    ) -> None:
        self._run = run
        self._server = Server.attach(kv_pool, has_run=run is not None)
        served_name = self._server.serving.served_model_name or ""
        parts = {
            "name": self._server.name,
            # SGLang appends the page format to the served name.
            "format": (config.model_name or "").removeprefix(served_name).lstrip("-"),
            **self._server.parts,
            "pages": pages,
            "pp": NamedList(rank=config.pp_rank, size=config.pp_size),
            "cp": NamedList(rank=config.attn_cp_rank, size=config.attn_cp_size),
        }
        self._identity = Identity(f"namespace {namespace!r}", parts)
        self._lock = threading.Lock()
        self._delete: Callable[[str], None] | None = None

    def advance(self, *, is_lookup: bool = False) -> Scope:
        """`scope`, after the events that only the scheduler's thread can follow."""
        self._server.advance(is_lookup=is_lookup)
        if self._delete and self._server.is_settled:
            delete, self._delete = self._delete, None
            self._clear(delete)
        return self.scope()

    def scope(self) -> Scope:
        """The scope of the pages that the server computes now. It logs when sharing begins or ends."""
        with self._lock:
            sharing, additions, version = self._server.state()
            has_version = version != UNVERSIONED
            names = {
                "added_files": additions or None,
                "version": version if has_version else None,
                # Until their first update, all runs share the pages of their base model.
                "training_run": self._run if has_version else None,
                "location": self._server.location if sharing.is_named else None,
            }
            group = json.dumps(["sglang", self._server.name, sharing.weights, *names.values()])
            if tag := self._server.failed_clears.get(group):
                sharing = Sharing(f"private:{tag}", is_private=True, why_private=_CLEAR_AGAIN)
            return Scope(f"sglang/{self._identity.digest(sharing, **names).hex()}", group)

    def scope_of_store(self, hashes: Sequence[str]) -> Scope:
        """The scope at the time when SGLang queued the store of these pages."""
        if hashes and isinstance(hashes[0], _QueuedHash):
            return hashes[0].scope
        return self.scope()

    def clear(self, delete: Callable[[str], None]) -> None:
        """Deletes the group of the present weights, as soon as those are identified."""
        self._delete = delete
        self.advance()

    def _clear(self, delete: Callable[[str], None]) -> None:
        """SGLang reports success in any case, so a failure must hide the group's pages."""
        group = self.scope().group
        try:
            delete(group)
        except Exception as error:
            _logger.error("Quarry cannot clear the pages: %s", error)
            self._server.failed_clears[group] = uuid.uuid4().hex
        else:
            self._server.failed_clears.pop(group, None)


class _QueuedHash(str):
    """A page's hash, with the scope at the time when its store was queued."""

    scope: Scope


def _keys_of(controller: Any) -> Keys | None:
    """Another backend may have replaced Quarry's."""
    keys = controller and getattr(backend_of(controller), "_keys", None)
    return keys if isinstance(keys, Keys) else None


@HOOKS.before(RADIX_CACHE, "check_hicache_events")
def _step(call: Call) -> None:
    """This call begins each step of a scheduler that is not paused."""
    if keys := _keys_of(call.target.cache_controller):
        keys.advance()


@HOOKS.before(RADIX_CACHE, "prefetch_from_storage")
def _queue_lookup(call: Call) -> None:
    if keys := _keys_of(call.target.cache_controller):
        keys.advance(is_lookup=True)


@HOOKS.before(CONTROLLER, "write_storage")
@HOOKS.before(HYBRID_CONTROLLER, "write_storage")
def _queue_store(call: Call) -> None:
    """The weights may change before SGLang's thread passes these pages to the backend."""
    keys = _keys_of(call.target)
    if keys is None:
        return
    scope = keys.advance()
    call.arguments["hash_value"] = _with_scope(call.arguments["hash_value"], scope)
    for transfer in call.arguments.get("extra_pools") or ():
        transfer.keys = _with_scope(transfer.keys, scope)


def _with_scope(hashes: Sequence[str] | None, scope: Scope) -> Sequence[str] | None:
    if hashes is None:
        return None
    queued = list(map(_QueuedHash, hashes))
    for page in queued:
        page.scope = scope
    return queued
