"""The keys of vLLM's chunks. They name the engine's configuration, and follow its weight updates.

vLLM's key adds the tokens, the cache group, the LoRA adapter's name and path, and the request's salt.

vLLM does not tell a tier of an update, so the hooks at the end of this file observe its methods and report to
`Weights`. While the version does not identify the weights behind the cached KV, `Weights` supplies a random private
tag. The tag goes into the keys, so that no other engine finds those chunks. `Loras` does the same for the
requests that use a LoRA adapter.
"""

import hashlib
import json
from typing import Any
from weakref import WeakSet

from ..errors import ConfigurationError
from .hooks import Call, Hooks
from .vllm_compat import ReqContext
from .vllm_loras import Loras
from .weights import UNVERSIONED, Weights, run_name

HOOKS = Hooks()

_CORE = "vllm.v1.engine.core:EngineCore"
_CONNECTOR = "vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector:OffloadingConnector"
# These methods of a worker keep its weights. Any other may change them, as those of a trainer's extension do.
_HARMLESS_RPCS = {
    # Queries.
    *("check_health", "compute_weight_checksums", "get_compilation_match_table", "get_encoder_timing_stats"),
    *("get_kv_connector_handshake_metadata", "get_model_inspection", "get_supported_tasks"),
    *("has_incomplete_weight_update", "list_loras", "supports_draft_weight_updates"),
    # Execution and memory.
    *("checkpoint_prepare", "checkpoint_restore", "execute_dummy_batch", "flush_aux_output", "notify_kv_cache_ready"),
    *("pin_lora", "probe_forward", "profile", "synchronize_device", "update_max_model_len", "wake_up"),
    # Other caches.
    *("release_late_interaction_query_cache", "reset_encoder_cache", "reset_mm_cache"),
    # Saving the weights, and connecting to a trainer.
    *("init_weight_transfer_engine", "save_sharded_state", "save_tensorized_model", "shutdown_weight_transfer_engine"),
}
# These are meant to change the weights, so a warning does not suggest listing them as harmless.
_UPDATES = {
    *("finish_weight_update", "reload_weights", "reset_weights", "start_draft_weight_update", "start_weight_update"),
    "update_weights",
}
_SLEEP_LEVELS_THAT_KEEP_WEIGHTS = (0, 1)


class Keys:
    """The keys of one tier. `identity` is the plain description of its engine, and the user's settings follow it."""

    def __init__(
        self, engine_id: str, identity: object, training_run: object = None, harmless_rpcs: object = None
    ) -> None:
        self.engine_id = engine_id
        self.version = UNVERSIONED
        self.weights = Weights(
            UNVERSIONED,
            "Send a new weight_version with each update, or POST /update_weight_version after it.",
            "Reset its prefix cache, including the connector's.",
        )
        self.loras = Loras()
        self.harmless_rpcs = _HARMLESS_RPCS | _method_names(harmless_rpcs)
        self.holds_kv = False
        """Whether the engine has seen a request since its caches were last reset."""
        self._run = run_name(training_run)
        self._identity = json.dumps(identity, sort_keys=True)
        self._digests: dict[tuple[str | None, ...], bytes] = {}
        _instances.add(self)

    def prefix(self, request: ReqContext) -> bytes:
        """Precedes the key of each chunk that the engine computes now for this request."""
        digest = self._model_digest()
        if lora := self.loras.tag(request.req_id):
            digest = hashlib.sha256(digest + lora.encode()).digest()
        return b"vllm/" + digest

    def _model_digest(self) -> bytes:
        state: tuple[str | None, ...] = self.version, self.weights.private_tag(self.version, self._run)
        # Until their first update, all runs share the chunks of their base model.
        if self.version != UNVERSIONED:
            state += (self._run,)
        if state not in self._digests:
            self._digests = {state: hashlib.sha256(json.dumps([self._identity, state]).encode()).digest()}
        return self._digests[state]


def _method_names(setting: object) -> set[str]:
    if setting is None:
        return set()
    if not isinstance(setting, list | tuple) or not all(isinstance(name, str) for name in setting):
        raise ConfigurationError(f"the Quarry setting 'harmless_rpcs' must be a list of names, but is {setting!r}")
    return set(setting)


_instances: WeakSet[Keys] = WeakSet()


def _keys_of(vllm_config: Any) -> list[Keys]:
    """A process may run several engines."""
    transfer = vllm_config.kv_transfer_config
    if transfer is None:
        return []
    ids = {transfer.engine_id, *_inner_ids(transfer.kv_connector_extra_config)}
    return [keys for keys in _instances if keys.engine_id in ids]


def _inner_ids(extra_config: dict[str, Any]) -> list[str | None]:
    """The connectors of a `MultiConnector` can have their own IDs, and can be `MultiConnector`s themselves."""
    ids = []
    for connector in extra_config.get("connectors", ()):
        ids += [connector.get("engine_id"), *_inner_ids(connector.get("kv_connector_extra_config", {}))]
    return ids


def _report_call(core: Any, method: str) -> None:
    """Counts a call of the workers as an update, unless it is known to be harmless."""
    note = ""
    if method not in _UPDATES:
        note = (
            f"The call {method!r} on its workers counts as a weight update. "
            'If it keeps the weights, list it in Quarry\'s setting "harmless_rpcs".'
        )

    # The scheduler does not run during the call, so the end of the update can be reported with its start.
    for keys in _keys_of(core.vllm_config):
        if method not in keys.harmless_rpcs:
            keys.weights.begin_update(keys.version, note)
            keys.weights.end_update(holds_kv=keys.holds_kv or core.scheduler.get_request_counts()[0] > 0)


@HOOKS.before(_CORE, "collective_rpc")
def _call_workers(call: Call) -> None:
    method = call.arguments["method"]
    if method == "sleep":
        args, kwargs = call.arguments["args"], call.arguments["kwargs"] or {}
        level = args[0] if args else kwargs.get("level", 1)
        if level in _SLEEP_LEVELS_THAT_KEEP_WEIGHTS:
            return

    if not isinstance(method, str):
        # With its module, a function cannot be taken for a worker's method of the same name.
        function = method if hasattr(method, "__qualname__") else type(method)
        method = f"{function.__module__}.{function.__qualname__}"
    _report_call(call.target, method)


@HOOKS.before(_CORE, "sleep")
def _sleep(call: Call) -> None:
    if call.arguments["level"] not in _SLEEP_LEVELS_THAT_KEEP_WEIGHTS:
        _report_call(call.target, "sleep")


@HOOKS.after(_CORE, "set_weight_version")
def _set_version(call: Call) -> None:
    for keys in _keys_of(call.target.vllm_config):
        keys.version = call.arguments["weight_version"]


@HOOKS.after(_CORE, "reset_prefix_cache")
def _reset(call: Call) -> None:
    if call.result and call.arguments["reset_connector"]:
        for keys in _keys_of(call.target.vllm_config):
            keys.holds_kv = False
            keys.weights.flush()
            keys.loras.flush()


@HOOKS.before(_CONNECTOR, "on_new_request")
def _add_request(call: Call) -> None:
    for keys in _keys_of(call.target._vllm_config):
        keys.loras.add_request(call.arguments["request"])


@HOOKS.before(_CORE, "add_lora")
def _begin_lora_load(call: Call) -> None:
    for keys in _keys_of(call.target.vllm_config):
        keys.loras.begin_load(call.arguments["lora_request"])


@HOOKS.after(_CORE, "add_lora")
def _end_lora_load(call: Call) -> None:
    for keys in _keys_of(call.target.vllm_config):
        keys.loras.end_load(call.arguments["lora_request"], is_loaded=bool(call.result))


@HOOKS.after(_CORE, "remove_lora")
def _remove_lora(call: Call) -> None:
    if call.result:
        for keys in _keys_of(call.target.vllm_config):
            keys.loras.remove(call.arguments["lora_id"])
