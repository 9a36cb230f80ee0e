"""The part of a key that all pools of a server have in common. It follows the weight updates of the process.

`sglang_pools` adds the pool and the rank. SGLang's page hash adds the tokens, the LoRA ID and the cache salt.

SGLang does not tell a backend of an update, so the hooks at the end of this file observe its methods and report to
`Weights`. While the version does not identify the weights behind the cached KV, `Weights` supplies a random private
tag. The tag goes into the keys, so that no other server finds those pages.
"""

import json
import logging
import uuid
from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

import psutil
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.runtime_context import get_context, get_lora, get_model, get_serving, get_spec

from .fingerprint import is_snapshot
from .hooks import Call, Hooks
from .lora_files import LoraFiles, cached_commit, is_local
from .sglang_compat import CONTROLLER, HYBRID_CONTROLLER, UPDATER, backend_of
from .sglang_config import configuration_digest, fingerprint_once
from .weights import UNVERSIONED, Weights

HOOKS = Hooks()

_logger = logging.getLogger("quarry_store")


class Scope(NamedTuple):
    """Where the pages of one state of the weights are stored: under which keys, and in which block group."""

    prefix: str
    """Begins the key of each page."""
    group: str
    """Names the model and its weights, but neither the rank nor the page format."""


class Keys:
    """The keys of one rank. `run` names its training run."""

    def __init__(self, config: HiCacheStorageConfig, kv_pool: HostKVCache, run: str | None = None) -> None:
        self._run = run
        self._config = config
        self._model = get_model()
        self._configuration = configuration_digest()
        self._server = _Server.current()
        self._loras = self._server.loras
        models = _model_content() if self._server.version == UNVERSIONED else {}
        self._content = dict(sorted((models | self._loras).items()))
        self._server.host_pool = kv_pool

    def scope(self) -> Scope:
        """The scope of the pages that the server computes now."""
        config = self._config
        model = self._model
        version = self._server.version
        weights = [model.revision, version]
        if self._run is not None and version != UNVERSIONED:
            weights.append(self._run)
        # A version names the model's weights, but not those of the LoRA adapters.
        content = self._content if version == UNVERSIONED else self._loras
        identity = {
            "engine": "sglang",
            # SGLang appends the page format to `model_name`.
            "model": [config.model_name, model.model_path],
            "configuration": self._configuration,
            "weights": weights,
            "content": content,
            "random weights": model.load_format == "dummy",
            "private": self._server.weights.private_tag(version, self._run),
            "pp": [config.pp_rank, config.pp_size],
            "cp": [config.attn_cp_rank, config.attn_cp_size],
        }
        group = ["sglang", self._server.serving.served_model_name, model.model_path, weights, content]
        return Scope(json.dumps(identity), json.dumps(group))

    def scope_of_store(self, hashes: Sequence[str]) -> Scope:
        """The scope at the time when SGLang queued the store of these pages."""
        if hashes and isinstance(hashes[0], _QueuedHash):
            return hashes[0].scope
        return self.scope()


def _model_content() -> dict[str, str]:
    """The fingerprint of each local model. SGLang identifies them only by name and path."""
    model = get_model()
    paths = [model.model_path, get_spec().speculative_draft_model_path]
    content = {path: it for path in filter(None, paths) if not is_snapshot(path) and (it := fingerprint_once(path))}
    if not (model.model_path in content or is_snapshot(model.model_path) or model.revision):
        _logger.warning(
            "Quarry knows the model %r only by its name, so other weights of that name would share its blocks. "
            "Set --weight-version or --revision.",
            model.model_path,
        )
    return content


def _lora_content(path: str) -> str:
    """Identifies a LoRA adapter, or else returns a private tag. A page's hash does not show which adapter it has."""
    content = fingerprint_once(path) if is_local(path) else cached_commit(path)
    if content is None:
        cause = "cannot be read"
    elif LoraFiles(path).is_newer_than(psutil.Process().create_time()):
        # SGLang has read the files before it started the backend, and may hold their earlier content.
        cause = "have changed since its start"
    else:
        return content

    _logger.warning(
        "This engine shares no blocks through Quarry, because the files of the LoRA adapter %r %s. "
        "Restart it with the finished adapter in a readable folder.",
        path,
        cause,
    )
    return uuid.uuid4().hex


class _QueuedHash(str):
    """A page's hash, with the scope at the time when its store was queued."""

    scope: Scope


class _Server:
    """The state of one published configuration. It outlives a backend, which SGLang can detach and attach again."""

    _current: "_Server | None" = None

    def __init__(self) -> None:
        self.serving = get_serving()
        self.host_pool: HostKVCache | None = None
        # A backend may be attached after an update. Only updates from disk and new versions leave a trace.
        changes = [fields for _, fields in get_context().overrides_log()]
        last: dict[str, object] = next(
            (it for it in reversed(changes) if it.keys() & {"model_path", "weight_version"}), {}
        )
        self.weights = Weights(
            UNVERSIONED if last else self.version,
            "Send a new weight_version with each update, or POST /update_weight_version.",
            "POST /flush_cache.",
        )
        # The weights were replaced, and no new version was set afterwards.
        if "model_path" in last:
            self.weights.begin_update(self.version)
            self.weights.end_update(holds_kv=False)

    @classmethod
    def current(cls) -> "_Server":
        if cls._current is None or cls._current.serving is not get_serving():
            cls._current = cls()
        return cls._current

    @property
    def version(self) -> str:
        version: str = self.serving.weight_version
        return version

    @cached_property
    def loras(self) -> dict[str, str]:
        """The content of the LoRA adapters on the command line, which SGLang reads once and identifies by their paths.

        An adapter that is loaded later, or again, gets a random ID, which already separates its pages.
        """
        # SGLang parses this list only if LoRA is enabled.
        paths = [getattr(adapter, "lora_path", None) for adapter in get_lora().lora_paths or ()]
        paths.append(get_context().resolved_server_args_dict().get("uno_lora_path"))
        return {path: _lora_content(path) for path in sorted(filter(None, paths)) if not is_snapshot(path)}

    def end_update(self, updater: Any) -> None:
        """Reports the end of an update, and whether the pools still hold KV of the old weights.

        Trainers often flush before an update instead of after it, so waiting for a flush would not do.
        A running load has host pages too. Its remaining pools therefore miss, instead of coming from the new weights.
        """
        host = self.host_pool
        on_host = host is not None and host.available_size() < host.logical_size
        self.weights.end_update(holds_kv=on_host or _is_in_use(updater.get_model_runner().token_to_kv_pool_allocator))


def _is_in_use(allocator: Any) -> bool:
    """Whether the device's pool holds at least one page. Without an allocator to ask, it may."""
    if allocator is None:
        return True
    # With a sliding window, the allocator reports its smaller pool, which can be empty while the other holds KV.
    allocators = [allocator, getattr(allocator, "full_attn_allocator", None)]
    return any(it.size - it.available_size() >= it.page_size for it in allocators if it is not None)


def _changes_weights(call: Call) -> bool:
    """The expert balancer reloads unchanged weights with a filter."""
    return call.arguments.get("weight_name_filter") is None


# Updates that come neither from disk nor by IPC run in a session.
@HOOKS.before(UPDATER, "update_weights_from_disk", "update_weights_from_ipc", "begin_weight_update")
def _begin_update(call: Call) -> None:
    if _changes_weights(call):
        server = _Server.current()
        server.weights.begin_update(server.version)


@HOOKS.after(UPDATER, "update_weights_from_disk", "update_weights_from_ipc", "end_weight_update")
def _end_update(call: Call) -> None:
    if _changes_weights(call):
        _Server.current().end_update(call.target)


@HOOKS.before(CONTROLLER, "write_storage")
@HOOKS.before(HYBRID_CONTROLLER, "write_storage")
def _queue_store(call: Call) -> None:
    """The weights may change before SGLang's thread passes these pages to the backend."""
    # Another backend may have replaced Quarry's.
    keys = getattr(backend_of(call.target), "_keys", None)
    if not isinstance(keys, Keys):
        return
    scope = keys.scope()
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


@HOOKS.after(CONTROLLER, "reset")
def _flush(call: Call) -> None:
    _Server.current().weights.flush()
