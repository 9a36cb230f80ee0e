"""The keys of vLLM's chunks. They name the engine's configuration, and follow its weight updates.

vLLM's key adds the tokens, the cache group, the LoRA adapter's name and path, and the request's salt.

vLLM does not tell a tier of an update, so the hooks at the end of this file observe its methods and report to
`Weights`. While the version does not identify the weights behind the cached KV, `Weights` supplies a random private
tag. The tag goes into the keys, so that no other engine finds those chunks.
"""

import hashlib
import json
from typing import Any
from weakref import WeakSet

from .hooks import Call, Hooks
from .vllm_compat import ReqContext
from .weights import UNVERSIONED, Weights

HOOKS = Hooks()

_CORE = "vllm.v1.engine.core:EngineCore"
# The methods of a worker that change its weights.
_UPDATES = ("update_weights", "finish_weight_update", "reload_weights", "reset_weights")


class Keys:
    """The keys of one tier. `identity` is the plain description of its engine."""

    def __init__(self, engine_id: str, identity: object) -> None:
        self.engine_id = engine_id
        self.version = UNVERSIONED
        self.weights = Weights(
            "Send a new weight_version with each update.", "Reset its prefix cache, including the connector's."
        )
        self.holds_kv = False
        """Whether the engine has seen a request since its caches were last reset."""
        self._identity = json.dumps(identity, sort_keys=True)
        self._prefixes: dict[tuple[str, str | None], bytes] = {}
        _instances.add(self)

    def prefix(self, request: ReqContext) -> bytes:
        """Precedes the key of each chunk that the engine computes now for this request."""
        state = self.version, self.weights.private_tag(self.version)
        if state not in self._prefixes:
            self._prefixes = {state: b"vllm/" + hashlib.sha256(json.dumps([self._identity, state]).encode()).digest()}
        return self._prefixes[state]


_instances: WeakSet[Keys] = WeakSet()


def _keys_of(core: Any) -> list[Keys]:
    """A process may run several engines."""
    transfer = core.vllm_config.kv_transfer_config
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


@HOOKS.before(_CORE, "collective_rpc")
def _call_workers(call: Call) -> None:
    if call.arguments["method"] not in _UPDATES:
        return
    # The scheduler does not run during the call, so the end of the update can be reported with its start.
    for keys in _keys_of(call.target):
        keys.weights.begin_update(keys.version)
        keys.weights.end_update(holds_kv=keys.holds_kv or call.target.scheduler.get_request_counts()[0] > 0)


@HOOKS.after(_CORE, "set_weight_version")
def _set_version(call: Call) -> None:
    for keys in _keys_of(call.target):
        keys.version = call.arguments["weight_version"]


@HOOKS.after(_CORE, "reset_prefix_cache")
def _reset(call: Call) -> None:
    if call.result and call.arguments["reset_connector"]:
        for keys in _keys_of(call.target):
            keys.holds_kv = False
            keys.weights.flush()
