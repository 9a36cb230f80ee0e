"""The releases of vLLM that the connector supports, and the names in them that it needs."""

from ...._engines.releases import Engine

VLLM = Engine("vLLM", "vllm", (0, 36), (0, 36), why_not_older="lack the connector's interface, and need QuarryTier")

_CONNECTOR = "vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector:OffloadingConnector"
_OFFLOAD = "vllm.v1.kv_offload"
_CALLS = [
    f"{_CONNECTOR}.may_load_async",
    f"{_CONNECTOR}.scheduler",
    f"{_CONNECTOR}.set_xfer_handshake_metadata_pp_aware",
    f"{_OFFLOAD}.base:OffloadingManager.commit_hits",
    f"{_OFFLOAD}.base:OffloadingManager.on_step_end",
    f"{_OFFLOAD}.base:OffloadingWorker.make_compute_wait",
    f"{_OFFLOAD}.cpu.endpoints.base:CPUEndpoint",
    f"{_OFFLOAD}.cpu.platforms.factory:get_device_runtime",
    f"{_OFFLOAD}.cpu.rows:TensorRows",
    f"{_OFFLOAD}.cpu.worker:CPUOffloadingWorker",
    f"{_OFFLOAD}.pointer_utils:iter_pointer_groups",
    "vllm.renderers.online_renderer:_OFFLOAD_ONLY_CONNECTORS",
    "vllm.v1.engine.core:EngineCoreProc",
]

with VLLM.importing(*_CALLS):
    pass
