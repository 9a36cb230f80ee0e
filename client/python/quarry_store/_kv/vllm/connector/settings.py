"""The connector's settings and their defaults, and the engines that it refuses."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from vllm.v1.kv_cache_interface import MambaSpec
from vllm.v1.kv_offload.base import OffloadAccessMode

from ...._core.settings import parse_setting, seconds_setting
from ....blocks import BlockClient
from ....errors import ConfigurationError
from ...identity.sharing import name_setting
from ...pace import EXTRA_WAIT_DEFAULT
from ..keys import method_names

_OWN = ["pool_bytes", "extra_wait", "handover_wait", "salt", "training_run", "harmless_rpcs"]
_OF_VLLM = ["access_mode", "blocks_per_chunk", "offload_prompt_only", "self_describing_kv_events"]

_CHUNK_TOKENS = 128
_HANDOVER_WAIT_DEFAULT = 5.0
# A step's chunks keep their rows for up to three steps: vLLM starts their copy in the next one, the copy ends in the
# second, and the transfer in the third. The fourth step is the share that stores leave to loads.
_POOL_STEPS = 4
_POOL_BYTES_MIN = 1 << 30
_POOL_BYTES_MAX = 16 << 30
# vLLM stores recurrent state once or twice for a prompt, and not for each chunk.
_STATES_PER_STEP = 16


@dataclass(frozen=True)
class Settings:
    """`given` is the user's `kv_connector_extra_config`."""

    given: Mapping[str, Any]
    blocks_per_chunk: int
    step_chunks: int
    """The chunks that a full step computes, in all groups of layers."""
    extra_wait: float
    handover_wait: float
    given_pool_bytes: int | None

    def connect(self) -> BlockClient:
        return BlockClient.from_config(self.given, others=_OWN + _OF_VLLM, lease_hits=True)

    def pool_rows(self, row_bytes: int) -> int:
        """A row holds one rank's part of a chunk."""
        if self.given_pool_bytes is None:
            pool_bytes = min(max(_POOL_STEPS * self.step_chunks * row_bytes, _POOL_BYTES_MIN), _POOL_BYTES_MAX)
            return max(pool_bytes // row_bytes, _POOL_STEPS)
        if self.given_pool_bytes < 4 * row_bytes:
            raise ConfigurationError(
                f"the Quarry setting pool_bytes is {self.given_pool_bytes}, but four chunks of this model need "
                f"{4 * row_bytes}: raise it, or remove the setting"
            )
        return self.given_pool_bytes // row_bytes


def check_settings(config: Any, given: Mapping[str, Any]) -> None:
    """Raises the errors that do not depend on the model's layers, and so need not wait for its weights."""
    _refuse_unsupported(config, given)
    OffloadAccessMode.from_config(vllm_settings(given)["access_mode"])
    for name in ("salt", "training_run"):
        name_setting(name, given.get(name))
    method_names(given.get("harmless_rpcs"))
    _parse(given, _given_blocks(given) or 1, step_chunks=0).connect().close()


def check_policy(outer: Any) -> None:
    """The policy of a `MultiConnector` also holds for its other connectors, so only the user may change it."""
    if outer.kv_load_failure_policy != "recompute":
        raise ConfigurationError(
            f"with the settings of this {outer.kv_connector}, a failed load from Quarry would fail its request: "
            'add "kv_load_failure_policy": "recompute" beside its "kv_connector"'
        )


def read_settings(config: Any, kv_cache_config: Any) -> Settings:
    """`config` is the engine's `VllmConfig`."""
    given = config.kv_transfer_config.kv_connector_extra_config
    _refuse_unsupported(config, given)

    # A stage of a pipeline may lack a kind of layer, and must still choose as the others do.
    groups = [it for it in kv_cache_config.global_kv_cache_groups if it.prefix_cacheable]
    if not groups:
        raise ConfigurationError("QuarryConnector cannot serve this model, because vLLM cannot reuse any of its KV")
    blocks_per_chunk = _blocks_per_chunk(_given_blocks(given), groups)

    step_chunks = 0
    for group in groups:
        chunks = config.scheduler_config.max_num_batched_tokens // (group.block_size * blocks_per_chunk) + 1
        step_chunks += min(chunks, _STATES_PER_STEP) if _is_recurrent(group) else chunks
    return _parse(given, blocks_per_chunk, step_chunks)


def _parse(given: Mapping[str, Any], blocks_per_chunk: int, step_chunks: int) -> Settings:
    pool_bytes = given.get("pool_bytes")
    return Settings(
        given,
        blocks_per_chunk,
        step_chunks,
        seconds_setting("extra_wait", given.get("extra_wait"), EXTRA_WAIT_DEFAULT),
        seconds_setting("handover_wait", given.get("handover_wait"), _HANDOVER_WAIT_DEFAULT),
        None if pool_bytes is None else parse_setting("pool_bytes", pool_bytes, int),
    )


def vllm_settings(given: Mapping[str, Any], settings: Settings | None = None) -> dict[str, Any]:
    """The `kv_connector_extra_config` for vLLM's own code. It passes `settings` on to the spec."""

    def flag(name: str, *, default: bool) -> bool:
        return default if given.get(name) is None else parse_setting(name, given[name], bool)

    return {
        "spec_name": "QuarrySpec",
        "quarry": settings,
        "access_mode": given.get("access_mode"),
        "blocks_per_chunk": settings and settings.blocks_per_chunk,
        # The next turn of a conversation contains the generated tokens.
        "offload_prompt_only": flag("offload_prompt_only", default=False),
        "self_describing_kv_events": flag("self_describing_kv_events", default=True),
    }


def _given_blocks(given: Mapping[str, Any]) -> int | None:
    if (setting := given.get("blocks_per_chunk")) is None:
        return None
    blocks: int = parse_setting("blocks_per_chunk", setting, int)
    if blocks < 1:
        raise ConfigurationError(f"the Quarry setting blocks_per_chunk must be at least 1, not {setting!r}")
    return blocks


def _blocks_per_chunk(blocks: int | None, groups: list[Any]) -> int:
    has_state = any(map(_is_recurrent, groups))
    if blocks is None:
        return 1 if has_state else max(_CHUNK_TOKENS // int(max(it.block_size for it in groups)), 1)
    if has_state and blocks > 1:
        raise ConfigurationError(
            f"the Quarry setting blocks_per_chunk is {blocks}, but this model has recurrent state, which vLLM stores "
            "only with chunks of one block: remove the setting"
        )
    return blocks


def _is_recurrent(group: Any) -> bool:
    return any(isinstance(spec, MambaSpec) for spec in group.kv_cache_specs.values())


def _refuse_unsupported(config: Any, given: Mapping[str, Any]) -> None:
    parallel = config.parallel_config
    if "sync_load_budget_bytes" in given:
        cause = "sync_load_budget_bytes, because vLLM ends the engine if such a load fails"
    elif parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        cause = "an external launcher, because the schedulers of its ranks would find different hits"
    elif parallel.prefill_context_parallel_size > 1:
        cause = "prefill context parallelism, because vLLM does not let all those ranks report their weights"
    else:
        return
    raise ConfigurationError(f"QuarryConnector does not support {cause}: remove that setting")
