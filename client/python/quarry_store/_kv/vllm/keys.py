"""The identity of a vLLM engine in the keys of its chunks. It names the configuration, and follows the weights.

vLLM does not tell a connector of an update, so the hooks at the end of this file observe its methods and report to
`Weights`. Without evidence of the weights behind the cached KV, `Weights` supplies a random private tag. The tag goes
into the keys, so that no other engine finds those chunks. `Loras` does the same for the requests that use a LoRA
adapter.

The connector, the tier and LMCache's connector share this file, so it must import under the releases of all.
"""

import hashlib
import logging
import time
from collections.abc import Mapping
from typing import Any
from weakref import WeakSet, ref

from vllm.v1.engine.core import EngineCoreProc

from ..._weights.live.vllm_settings import APPLY, QUERIES
from ...errors import ConfigurationError
from ..identity.digest import Identity
from ..identity.hooks import Call, Hooks
from ..identity.sharing import UNVERSIONED, Advice, Weights, name_setting
from .evidence import examine_files, locations, published_version, starting_core, sum_workers
from .hosts import Hosts
from .loras import Loras

HOOKS = Hooks()

_CORE = "vllm.v1.engine.core:EngineCore"
_SCHEDULER = "vllm.v1.core.sched.scheduler:Scheduler"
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
    *QUERIES,
}
_UPDATE_RPCS = {"finish_weight_update", "reload_weights", "update_weights"}
_SLEEP_LEVELS_THAT_KEEP_WEIGHTS = (0, 1)
_ADVICE = Advice(
    to_name='Set Quarry\'s setting "salt" to a name for the weights, and change it whenever they change.',
    to_version="Send a new weight_version with each update, or POST /update_weight_version after it.",
    to_flush="Reset its prefix cache.",
)

_logger = logging.getLogger("quarry_store.keys")


class Keys:
    """The keys of one connector. Construct it within the connector's constructor.

    `config` is the engine's `VllmConfig`, `label` and `parts` are those of its `Identity`, and the user's settings
    follow. `has_cpu_tier` says whether the connector keeps KV under vLLM's own keys, which do not name the weights.
    Without `hosts`, the scheduler's files stand for those of all workers.
    """

    def __init__(
        self,
        config: Any,
        label: str,
        parts: Mapping[str, object],
        *,
        has_cpu_tier: bool,
        hosts: Hosts | None = None,
        salt: object = None,
        training_run: object = None,
        harmless_rpcs: object = None,
    ) -> None:
        self._salt = name_setting("salt", salt)
        self._run = name_setting("training_run", training_run)
        self.harmless_rpcs = _HARMLESS_RPCS | method_names(harmless_rpcs)
        self.has_cpu_tier = has_cpu_tier
        self.version = UNVERSIONED
        self.holds_kv = False
        """Whether the engine has seen a request since its caches were last reset."""
        self.loras = Loras(spans_hosts=bool(hosts and hosts.are_several))
        if logging.getLogger("vllm").isEnabledFor(logging.DEBUG):
            _logger.setLevel(logging.DEBUG)
        self._identity = Identity(label, parts)
        self._location = repr(locations(config))
        self._hosts = hosts
        files = hosts.files if hosts else examine_files(config)
        self.weights = Weights(files, _ADVICE, is_named=bool(self._salt), has_run=bool(self._run))

        core = starting_core()
        # The core owns the connector, and must be freed with its model.
        self._core = ref(core) if core else lambda: None
        # A `MultiConnector` gives each of its connectors a copy of the configuration.
        self.config = core.vllm_config if core else config
        self._cause = "at the start"
        self.load_published(core)
        if hosts:
            hosts.poll(core)
        if self.weights.needs_sum or (core and _is_in_process(core)):
            self._sum()
        self._model_digest()
        _instances.add(self)

    def prefix(self, request_id: str) -> bytes:
        """The start of the names of this request's chunks."""
        return b"vllm/" + self.digest(request_id)

    def digest(self, request_id: str) -> bytes:
        """Identifies the weights and the configuration that compute this request's KV now."""
        digest = self._model_digest()
        if lora := self.loras.tag(request_id):
            digest = hashlib.sha256(digest + lora.encode()).digest()
        return digest

    def load_published(self, core: Any) -> None:
        """The workers may just have loaded a version from Quarry."""
        if version := published_version(core):
            self.version = version
            self.weights.load_published(version, holds_kv=self.holds_kv)

    def begin_update(self, core: Any, method: str) -> None:
        """A call of the workers is about to run, and may change the weights."""
        if method != APPLY and self.weights.lacks_baseline and not core.model_executor.is_sleeping:
            self._cause = f"before the call {method!r}"
            self._sum()
        self._cause = f"after the call {method!r}"
        self.weights.begin_update(self.version, holds_kv=self.holds_kv)
        if method in _UPDATE_RPCS:
            self.weights.forget_start()

    def doubt(self, event: str) -> None:
        """An event suggests that a trainer has written to the model by itself."""
        self._cause = f"after {event}"
        self.weights.doubt(holds_kv=self.holds_kv)

    def prepare_step(self, scheduler: Any) -> None:
        """Sums the tensors if that is due, and the scheduler's next step may compute KV."""
        running, waiting = scheduler.get_request_counts()
        # A paused engine may be in the middle of an update, and a sleeping one has no tensors to read.
        core = self._core()
        will_compute = running or (waiting and not (core and core.is_scheduler_paused()))
        if will_compute:
            self.holds_kv = True
            if self._hosts:
                self._hosts.poll(core)
            if self.weights.needs_sum and not (core and core.model_executor.is_sleeping):
                self._sum()
        # This logs when sharing begins or ends.
        self._model_digest()

    def _sum(self) -> None:
        began = time.monotonic()
        tensors = sum_workers(self._core())
        self.weights.record_sum(tensors)
        if tensors.content:
            _logger.info("Quarry summed the model's tensors %s, in %.2f s.", self._cause, time.monotonic() - began)

    def _model_digest(self) -> bytes:
        sharing = self.weights.sharing(self.version)
        has_version = self.version != UNVERSIONED
        return self._identity.digest(
            sharing,
            salt=self._salt,
            version=self.version if has_version else None,
            # Until their first update, all runs share the chunks of their base model.
            training_run=self._run if has_version else None,
            location=self._location if sharing.is_named else None,
        )


def method_names(setting: object) -> set[str]:
    if setting is None:
        return set()
    if not isinstance(setting, list | tuple) or not all(isinstance(name, str) for name in setting):
        raise ConfigurationError(f"the Quarry setting 'harmless_rpcs' must be a list of names, but is {setting!r}")
    return set(setting)


_instances: WeakSet[Keys] = WeakSet()


def _keys_of(vllm_config: Any) -> list[Keys]:
    """A process may run several engines."""
    return [keys for keys in _instances if keys.config is vllm_config]


def _is_in_process(core: Any) -> bool:
    """Whether the engine runs in the user's own process, whose code can write to the model without any call."""
    return not isinstance(core, EngineCoreProc)


def _report_call(core: Any, method: str) -> None:
    """Counts a call of the workers as an update, unless it is known to be harmless."""
    for keys in _keys_of(core.vllm_config):
        if method not in keys.harmless_rpcs:
            keys.begin_update(core, method)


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


@HOOKS.after(_CORE, "collective_rpc")
def _end_call(call: Call) -> None:
    if call.arguments["method"] == APPLY and call.result is not None:
        for keys in _keys_of(call.target.vllm_config):
            keys.load_published(call.target)


@HOOKS.before(_CORE, "sleep")
def _sleep(call: Call) -> None:
    if call.arguments["level"] not in _SLEEP_LEVELS_THAT_KEEP_WEIGHTS:
        _report_call(call.target, "sleep")


@HOOKS.after(_CORE, "set_weight_version")
def _set_version(call: Call) -> None:
    for keys in _keys_of(call.target.vllm_config):
        if keys.version != call.arguments["weight_version"]:
            keys.version = call.arguments["weight_version"]
            keys.doubt("a new version")
            keys.weights.forget_start()


@HOOKS.before(_CORE, "reset_prefix_cache")
def _begin_reset(call: Call) -> None:
    """A trainer that shares the model's memory leaves no other trace. An earlier call may have given it that memory."""
    for keys in _keys_of(call.target.vllm_config):
        if _is_in_process(call.target) or keys.weights.may_have_changed:
            keys.doubt("a reset of the caches")
            # Trainers often reset only the GPU's cache. The CPU tier would then serve KV of the old weights.
            if keys.has_cpu_tier:
                call.arguments["reset_connector"] = True


@HOOKS.after(_CORE, "reset_prefix_cache")
def _end_reset(call: Call) -> None:
    for keys in _keys_of(call.target.vllm_config):
        # This hook sees the caller's arguments, and not those of `_begin_reset`.
        has_reset_connector = call.arguments["reset_connector"] or keys.weights.may_have_changed
        if call.result and (has_reset_connector or not keys.has_cpu_tier):
            keys.holds_kv = False
            keys.weights.flush()
            keys.loras.flush()


@HOOKS.before(_CORE, "add_request")
def _leave_idleness(call: Call) -> None:
    """The user's code has run since the last request ended."""
    core = call.target
    if _is_in_process(core) and not core.scheduler.has_unfinished_requests():
        for keys in _keys_of(core.vllm_config):
            keys.doubt("a time without requests")


@HOOKS.before(_SCHEDULER, "schedule")
def _prepare_step(call: Call) -> None:
    for keys in _keys_of(call.target.vllm_config):
        keys.prepare_step(call.target)


@HOOKS.before(_SCHEDULER, "add_request")
def _add_request(call: Call) -> None:
    request = call.arguments["request"]
    # A streaming request is added again with each further input.
    if request.request_id not in call.target.requests:
        for keys in _keys_of(call.target.vllm_config):
            keys.loras.add_request(request)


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
