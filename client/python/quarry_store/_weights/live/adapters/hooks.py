"""The parts of vLLM on which following an adapter relies. Importing this file refuses a release that lacks one."""

from ...._engines.releases import Engine

VLLM = Engine("vLLM", "vllm", (0, 36), (0, 36), why_not_older="cannot load an adapter from tensors")

_MODELS = "vllm.entrypoints.openai.models.serving:OpenAIServingModels"
_MANAGER = "vllm.lora.model_manager:LoRAModelManager"
_CALLS = (
    *(f"{_MODELS}.{it}" for it in ("lora_id_counter", "lora_requests", "model_name")),
    *(f"{_MODELS}.{it}" for it in ("load_lora_adapter", "unload_lora_adapter")),
    *(f"{_MANAGER}.{it}" for it in ("_get_lora_layer_weights", "modules", "packed_modules")),
    "vllm.lora.request:_TensorLoRARequest._lora_tensors",
    "vllm.lora.request:_TensorLoRARequest._peft_config",
    "vllm.lora.utils:parse_fine_tuned_lora_name",
    "vllm.lora.worker_manager:WorkerLoRAManager._load_adapter",
    "vllm.v1.engine.core_client:AsyncMPClient.call_utility_all_async",
    "vllm.v1.engine.output_processor:RequestState.lora_request",
    "vllm.v1.engine.output_processor:RequestState.track_weight_version",
)

with VLLM.importing(*_CALLS):
    from vllm.entrypoints.serve import create_error_response
    from vllm.lora.request import LoRARequest, _TensorLoRARequest
    from vllm.lora.utils import parse_fine_tuned_lora_name
    from vllm.lora.worker_manager import WorkerLoRAManager
    from vllm.model_executor.layers import linear, vocab_parallel_embedding
    from vllm.v1.engine.output_processor import RequestState

__all__ = [
    "LoRARequest",
    "RequestState",
    "WorkerLoRAManager",
    "_TensorLoRARequest",
    "create_error_response",
    "linear",
    "parse_fine_tuned_lora_name",
    "vocab_parallel_embedding",
]
