"""The names that the adapter imports from vLLM, and the differences between its supported releases."""

import inspect
from typing import Any, NamedTuple

from ..._engines.releases import Engine
from ...errors import ConfigurationError
from ..identity.plain import plain

__all__ = [
    "VLLM",
    "EngineConfig",
    "JobResult",
    "Locality",
    "LookupResult",
    "Medium",
    "OffloadKey",
    "OffloadingEvent",
    "OffloadingSpec",
    "ReqContext",
    "RequestStatus",
    "ScheduleEndContext",
    "Tier",
    "TransferJob",
    "allocate",
    "chunk_format",
    "engine_config",
]

VLLM = Engine("vLLM", "vllm", (0, 34), (0, 36), why_not_older="have another interface for tiers, or none")

_TIERING = "vllm.v1.kv_offload.tiering.base"
_MANAGER = "vllm.v1.kv_offload.tiering.manager"
_CONNECTOR = "vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler:OffloadingConnectorScheduler"
_CALLS = [
    f"{_TIERING}:SecondaryTierManager.block_size_bytes",
    f"{_MANAGER}:CPUPrimaryTierOffloadingManager._get_num_free_chunks",
    f"{_MANAGER}:CPUPrimaryTierOffloadingManager._num_evictable_cache_chunks",
    f"{_MANAGER}:CPUPrimaryTierOffloadingManager.complete_read",
    f"{_MANAGER}:CPUPrimaryTierOffloadingManager.prepare_read",
    f"{_MANAGER}:TieringOffloadingManager._cascade_existing_chunks_to_request_level_tiers",
    f"{_MANAGER}:TieringOffloadingManager._flush_pending_promotions",
    f"{_MANAGER}:TieringOffloadingManager._maybe_process_finished_jobs",
    f"{_MANAGER}:TieringOffloadingManager._process_finished_jobs",
    f"{_CONNECTOR}._lookup",
    f"{_CONNECTOR}.get_num_new_matched_tokens",
    "vllm.v1.engine.core:EngineCoreProc",
]
if not VLLM.is_before((0, 36)):
    _CALLS += [f"{_TIERING}:ParentContext", f"{_TIERING}:TransferJob.materialize"]
_IMPLEMENTED = {"drain_jobs", "get_finished_jobs", "lookup", "submit_load", "submit_store"}
if VLLM.is_before((0, 35)):
    _IMPLEMENTED.add("on_new_request")

with VLLM.importing(*_CALLS):
    from vllm.v1.kv_offload.base import (
        Locality,
        LookupResult,
        Medium,
        OffloadingEvent,
        OffloadingSpec,
        OffloadKey,
        OffloadPolicy,
        ReqContext,
        RequestOffloadingContext,
        ScheduleEndContext,
    )
    from vllm.v1.kv_offload.file_mapper import FileMapper
    from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob
    from vllm.v1.request import RequestStatus

    if unknown := SecondaryTierManager.__abstractmethods__ - _IMPLEMENTED:
        raise TypeError(f"a tier must implement {', '.join(sorted(unknown))}")


class Tier(SecondaryTierManager):
    """vLLM's base class, with one constructor for all releases."""

    memory: memoryview
    """The chunks of the CPU tier."""

    def __init__(
        self,
        spec: OffloadingSpec,
        primary_kv_view: memoryview | None,
        parent_ctx: Any,
        tier_type: str,
        backpressure_detector: object,
        access_mode: str,
    ) -> None:
        if not VLLM.is_before((0, 36)):
            super().__init__(spec, parent_ctx, tier_type, backpressure_detector, access_mode)
            primary_kv_view = parent_ctx.kv_view
        elif not VLLM.is_before((0, 35)):
            super().__init__(spec, primary_kv_view, tier_type, backpressure_detector, access_mode)
        elif access_mode == "readwrite":
            super().__init__(spec, primary_kv_view, tier_type, backpressure_detector)
        else:
            raise ConfigurationError(f"vLLM {VLLM.version} has no access_mode for tiers: remove it, or install 0.35")
        assert primary_kv_view is not None
        self.memory = primary_kv_view
        self.can_read = VLLM.is_before((0, 35)) or self.access_mode.can_read
        self.can_write = VLLM.is_before((0, 35)) or self.access_mode.can_write

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        """Asks for all chunks of each request, so that hits in vLLM's own caches keep Quarry's copies alive."""
        preferences = RequestOffloadingContext() if VLLM.is_before((0, 35)) else super().on_new_request(req_context)
        if self.can_write:
            preferences.policy = OffloadPolicy.REQUEST_LEVEL
        return preferences

    def stored_event(self, keys: list[OffloadKey], context: ReqContext) -> OffloadingEvent:
        origin: dict[str, object]
        if VLLM.is_before((0, 36)):
            origin = {"req_context": context}
        else:
            origin = {"req_id": context.req_id, "positions": list(map(context.get_offload_key_position, keys))}
        return OffloadingEvent(keys=keys, medium=self.medium, removed=False, locality=self.locality, **origin)


def allocate(job: TransferJob) -> bool:
    """Gives a load its chunks in the CPU tier. Returns False if there is no room, or the load was cancelled."""
    return VLLM.is_before((0, 36)) or bool(job.materialize())


def chunk_format(spec: OffloadingSpec, chunk_bytes: int) -> Any:
    """The arrangement of a chunk, as plain data.

    "run" says over how many ranks the model is split (tensor, pipeline and context parallelism). `parallel_agnostic`
    lets vLLM disregard these numbers if a chunk is the same for all of them.
    """
    config = spec.config
    mapper = FileMapper.from_offloading_spec("", spec, config.cache.blocks_per_chunk, parallel_agnostic=True)
    fields = {
        # The content of the weights counts instead of their name.
        "run": {name: value for name, value in mapper.get_run_config().items() if name != "model_name"},
        "rank": mapper.rank,
        "groups": config.groups,
        "layout": config.kv_cache_layout,
        "bytes": chunk_bytes,
    }
    return plain(fields)


class EngineConfig(NamedTuple):
    vllm_config: Any
    kv_cache_config: Any
    connector: Any
    """The scheduler's side of the connector, whose constructor is still running."""


def engine_config() -> EngineConfig:
    """The configuration of the engine that is constructing a tier.

    vLLM passes a tier only a summary, which lacks the RoPE settings, revision and quantization. A hook cannot catch the
    rest, because vLLM may first import the adapter inside the connector's constructor. This reads its arguments.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "__init__" and frame.f_locals.keys() >= {"vllm_config", "kv_cache_config"}:
            return EngineConfig(
                frame.f_locals["vllm_config"], frame.f_locals["kv_cache_config"], frame.f_locals["self"]
            )
        frame = frame.f_back
    raise VLLM.refusal("Its connector does not show the model's configuration, without which keys would be ambiguous.")
