"""The keys of SGLang's pages. They name what determines a page's bytes, and follow the weight updates of the process.

SGLang's page hash adds the tokens, the LoRA ID and the cache salt.
"""

import json
import logging
from typing import Any, NamedTuple

from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.runtime_context import get_context, get_lora, get_model, get_serving, get_spec

from .fingerprint import fingerprint, is_snapshot
from .intercept import Method, intercept
from .weights import UNVERSIONED, Weights

_UPDATER = "sglang.srt.model_executor.model_runner_components.weight_updater:WeightUpdater"
# Rare options that change the KV. They enter a key only if they are set.
_OPTIONS = (
    "inkling2_loop_num_passes",
    "inkling2_loop_share_cache",
    "modelopt_checkpoint_restore_path",
    "modelopt_quant",
    "quantize_and_serve",
    "rl_quant_profile",
    "training_free_loop",
)

_logger = logging.getLogger("quarry_store")


class Scope(NamedTuple):
    prefix: str
    """Precedes the hash of each page."""
    group: str
    """Names the model and its weights, but neither the rank nor the page format."""


class Keys:
    """The keys of one rank."""

    def __init__(self, config: HiCacheStorageConfig, pool: HostKVCache) -> None:
        self._config, self._pool = config, pool
        self._model, self._spec = get_model(), get_spec()
        self._server = _Server.current()
        self._server.host_pool = pool
        self._content = _content() if self._server.version == UNVERSIONED else {}

    def scope(self) -> Scope:
        """The scope of the pages that the server computes now."""
        config, pool, model, version = self._config, self._pool, self._model, self._server.version
        weights = [model.revision, version]
        identity = {
            "engine": "sglang",
            # SGLang appends the KV dtype and the page format to `model_name`.
            "model": [config.model_name, model.model_path, model.json_model_override_args],
            "weights": weights,
            "precision": [model.dtype, model.quantization, model.quantization_param_path],
            "draft": [self._spec.speculative_draft_model_path, self._spec.speculative_draft_model_revision],
            "page": [type(pool).__name__, pool.layout, pool.page_size, pool.size_per_token],
            "layers": [pool.start_layer, pool.layer_num],
            # Only rank 0 stores replicated pages, and all ranks load them.
            "tp": None if config.is_rank_replicated else [config.tp_rank, config.tp_size],
            "pp": [config.pp_rank, config.pp_size],
            "cp": [config.attn_cp_rank, config.attn_cp_size],
        }
        content = self._content if version == UNVERSIONED else {}
        optional = {
            "random weights": model.load_format == "dummy",
            **{name: getattr(model, name, None) for name in _OPTIONS},
            "content": content,
            "private": self._server.weights.private_tag(version),
        }
        identity |= {name: value for name, value in optional.items() if value}
        group = ["sglang", self._server.serving.served_model_name, model.model_path, weights, content]
        return Scope(json.dumps(identity), json.dumps(group))


def _content() -> dict[str, str]:
    """The fingerprint of each local model and LoRA adapter. SGLang identifies them only by name and path."""
    model = get_model()
    paths = [model.model_path, get_spec().speculative_draft_model_path]
    # SGLang parses this list only if LoRA is enabled.
    paths += [getattr(adapter, "lora_path", None) for adapter in get_lora().lora_paths or ()]
    content = {path: it for path in sorted(filter(None, paths)) if not is_snapshot(path) and (it := fingerprint(path))}
    if not (model.model_path in content or is_snapshot(model.model_path) or model.revision):
        _logger.warning(
            "Quarry knows the model %r only by its name, so other weights of that name would share its blocks. "
            "Set --weight-version or --revision.",
            model.model_path,
        )
    return content


class _Server:
    """The state of one published configuration. It outlives a backend, which SGLang can detach and attach again."""

    _current: "_Server | None" = None

    def __init__(self) -> None:
        self.serving = get_serving()
        self.host_pool: HostKVCache | None = None
        self.weights = Weights(
            "Send a new weight_version with each update, or POST /update_weight_version.", "POST /flush_cache."
        )
        # A backend may be attached after an update. Only updates from disk leave a trace.
        changes = [fields for _, fields in get_context().overrides_log()]
        last: dict[str, object] = next(
            (it for it in reversed(changes) if it.keys() & {"model_path", "weight_version"}), {}
        )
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

    def end_update(self, updater: Any) -> None:
        """Trainers often flush before an update instead of after it, so this looks at the pools."""
        device, host = updater.get_model_runner().token_to_kv_pool_allocator, self.host_pool
        on_device = device is None or device.size - device.available_size() >= device.page_size
        on_host = host is not None and host.available_size() < host.logical_size
        self.weights.end_update(holds_kv=on_device or on_host)


@intercept(_UPDATER, "update_weights_from_disk", "update_weights_from_ipc")
def _update(original: Method, updater: Any, *arguments: Any, **options: Any) -> Any:
    # The expert balancer reloads unchanged weights with a filter.
    if "weight_name_filter" in options:
        return original(updater, *arguments, **options)
    server = _Server.current()
    server.weights.begin_update(server.version)
    try:
        return original(updater, *arguments, **options)
    finally:
        server.end_update(updater)


@intercept(_UPDATER, "begin_weight_update")
def _begin_session(original: Method, updater: Any, *arguments: Any, **options: Any) -> Any:
    """All other kinds of updates run in a session."""
    server = _Server.current()
    server.weights.begin_update(server.version)
    return original(updater, *arguments, **options)


@intercept(_UPDATER, "end_weight_update")
def _end_session(original: Method, updater: Any, *arguments: Any, **options: Any) -> Any:
    try:
        return original(updater, *arguments, **options)
    finally:
        _Server.current().end_update(updater)


@intercept("sglang.srt.managers.cache_controller:HiCacheController", "reset")
def _flush(original: Method, controller: Any) -> None:
    original(controller)
    _Server.current().weights.flush()
