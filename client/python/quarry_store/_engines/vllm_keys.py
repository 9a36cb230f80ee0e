"""The keys of vLLM's chunks. They name what determines a chunk's bytes, and follow the engine's weight updates.

vLLM's key adds the tokens, the cache group, the LoRA adapter's name and path, and the request's salt.
"""

import hashlib
import json
import logging
from dataclasses import asdict
from typing import Any
from weakref import WeakSet

from vllm.v1.kv_offload.base import OffloadingSpec
from vllm.v1.kv_offload.file_mapper import FileMapper

from .fingerprint import fingerprint, is_snapshot
from .intercept import Method, intercept
from .weights import UNVERSIONED, Weights

_CORE = "vllm.v1.engine.core:EngineCore"
# The methods of a worker that change its weights.
_UPDATES = ("update_weights", "finish_weight_update", "reload_weights")

_logger = logging.getLogger("quarry_store")


class Keys:
    """The keys of one tier."""

    def __init__(self, spec: OffloadingSpec, chunk_bytes: int, salt: str) -> None:
        config = spec.config
        self.engine_id = config.engine_id
        self.version = UNVERSIONED
        self.weights = Weights(
            "Send a new weight_version with each update.", "Reset its prefix cache, including the connector's."
        )
        self.holds_kv = False
        """Whether the engine has seen a request since its caches were last reset."""
        self._prefixes: dict[tuple[str, str | None], bytes] = {}
        self._identity = {
            # What vLLM's file tier distinguishes: model, dtype, block sizes, parallelism and canonical format.
            "run": FileMapper.from_offloading_spec("", spec, config.cache.blocks_per_chunk).get_run_config(),
            "rank": config.parallel.rank,
            "groups": [asdict(group) for group in config.groups],
            "layout": [config.kv_cache_layout, config.replicated_layout, config.worker_kv_bytes_per_block, chunk_bytes],
            "salt": salt,
            **({} if salt else _content(config.model.name)),
        }
        _instances.add(self)

    def prefix(self) -> bytes:
        """Precedes the key of each chunk that the engine computes now."""
        state = self.version, self.weights.private_tag(self.version)
        if state not in self._prefixes:
            identity = self._identity if state == (UNVERSIONED, None) else {**self._identity, "weights": state}
            self._prefixes = {state: b"vllm/" + hashlib.sha256(json.dumps(identity, sort_keys=True).encode()).digest()}
        return self._prefixes[state]


_instances: WeakSet[Keys] = WeakSet()


def _content(model: str) -> dict[str, str]:
    if is_snapshot(model):
        return {}
    if content := fingerprint(model):
        return {"content": content}
    _logger.warning(
        "Quarry knows the model %r only by its name, so other weights or revisions of that name would share its "
        'blocks. Set "salt" in the settings of the tier.',
        model,
    )
    return {}


def _keys_of(core: Any) -> list[Keys]:
    """A process may run several engines. The connectors of a `MultiConnector` can have their own IDs."""
    transfer = core.vllm_config.kv_transfer_config
    if transfer is None:
        return []
    ids = [
        transfer.engine_id,
        *(it.get("engine_id") for it in transfer.kv_connector_extra_config.get("connectors", ())),
    ]
    return [keys for keys in _instances if keys.engine_id in ids]


@intercept(_CORE, "collective_rpc")
def _call_workers(original: Method, core: Any, method: object, *arguments: Any, **options: Any) -> Any:
    if method in _UPDATES:
        # The scheduler does not run during the call.
        for keys in _keys_of(core):
            keys.weights.begin_update(keys.version)
            keys.weights.end_update(holds_kv=keys.holds_kv or core.scheduler.get_request_counts()[0] > 0)
    return original(core, method, *arguments, **options)


@intercept(_CORE, "set_weight_version")
def _set_version(original: Method, core: Any, weight_version: str) -> None:
    original(core, weight_version)
    for keys in _keys_of(core):
        keys.version = weight_version


@intercept(_CORE, "reset_prefix_cache")
def _reset(original: Method, core: Any, reset_running_requests: bool = False, reset_connector: bool = False) -> Any:
    is_reset = original(core, reset_running_requests, reset_connector)
    if is_reset and reset_connector:
        for keys in _keys_of(core):
            keys.holds_kv = False
            keys.weights.flush()
    return is_reset
