"""Describes the parts of SGLang's configuration that change the bytes of a page. They are fixed at the start.

An argument that is wrongly left out makes a model answer with the wrong KV, whereas a needless one only costs hits.
Every argument therefore counts unless `harmless` lists it, also in future releases.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from sglang.srt.runtime_context import process_model_config

from ..identity.plain import NamedList, plain
from .compat import SGLANG
from .harmless import HARMLESS_ARGUMENTS

# These name a file or folder, whose content matters instead of its path.
_FILE_ARGUMENTS = (
    "decrypted_draft_config_file",
    "dllm_algorithm_config",
    "kt_weight_path",
    "modelopt_checkpoint_restore_path",
    "quantization_param_path",
    "rl_quant_profile",
)
_VARIABLES = (
    "SGLANG_AITER_KV_CACHE_LAYOUT",
    "SGLANG_CPU_QUANTIZATION",
    "SGLANG_DSV4_COMPRESSED_KV_LAYOUT",
    "SGLANG_DSV4_COMPRESS_STATE_DTYPE",
    "SGLANG_DSV4_FP4_DEQUANT",
    "SGLANG_DSV4_FP4_EXPERTS",
    "SGLANG_DSV4_KV_LAYOUT",
    "SGLANG_DSV4_UNIFIED_KV_FP8",
    "SGLANG_DSV4_USE_BF16_KV_QUANT_SOURCE",
    "SGLANG_EXTERNAL_MODEL_PACKAGE",
    "SGLANG_FP4_IGNORED_LAYERS",
    "SGLANG_FP8_IGNORED_LAYERS",
    "SGLANG_HIP_DSV41_INDEX_K_PAGE8",
    "SGLANG_HUMMING_INPUT_QUANT_CONFIG",
    "SGLANG_HUMMING_ONLINE_QUANT_CONFIG",
    "SGLANG_INT4_WEIGHT",
    "SGLANG_MAMBA_CONV_DTYPE",
    "SGLANG_MAMBA_SSM_DTYPE",
    "SGLANG_MINIMAX_M3_AMD_KV_FORMAT",
    "SGLANG_MINIMAX_M3_INDEX_TOPK_FREQ",
    "SGLANG_NVFP4_CKPT_FP8_GEMM_IN_ATTN",
    "SGLANG_NVFP4_CKPT_FP8_NEXTN_MOE",
    "SGLANG_NVFP4_ONLINE_DENSE_LINEAR",
    "SGLANG_OPT_MINIMAX_M3_FP8_INDEX_CACHE",
    "SGLANG_PP_LAYER_PARTITION",
    "SGLANG_ROCM_GDN_ONLINE_MXFP4",
    "SGLANG_ROPE_CACHE_FP32",
    "SGLANG_USE_AITER",
    "SGLANG_USE_HND_KVCACHE",
    # Without fusion, the sparse-attention indexer rotates its keys before it stores them.
    "SGLANG_DISABLE_AITER_FUSED_FP8_DSA_INDEXER",
    "SGLANG_DISABLE_DSA_INDEXER_FUSION",
)


def describe(arguments: Mapping[str, Any], runners: Sequence[Any]) -> dict[str, Any]:
    """Describes a rank, apart from its weights and files, as plain data for JSON. It has a runner for each model."""
    model = process_model_config()
    # This is the model's configuration after overrides and `--decrypted-config-file`.
    fields = _without_length(plain(model.hf_config))
    # The dtype tells `e4m3fnuz` of MI300 from `e4m3fn`, for which the arguments have one name.
    kv_dtypes = [runner.kv_cache_dtype for runner in runners]
    parts = {
        # The byte order within a page is no part of SGLang's interface.
        "release": SGLANG.release or SGLANG.version,
        "rocm": torch.version.hip is not None,
        "model": fields,
        "precision": NamedList(dtype=model.dtype, quantization=model.quantization),
        "encoding": [NamedList(kv_cache_dtype=dtype, compute_capability=card_for(dtype)) for dtype in kv_dtypes],
        "context_length": model.context_len if any(map(_depends_on_length, _rope_settings(fields))) else None,
        "arguments": {name: value for name, value in arguments.items() if value is not None and _counts(name)},
        "file_arguments": list(file_arguments(arguments)),
        "environment": {name: os.environ[name] for name in _VARIABLES if name in os.environ},
    }
    return {name: plain(value) for name, value in parts.items()}


def file_arguments(arguments: Mapping[str, Any]) -> dict[str, str]:
    """The path in each argument that names a file."""
    return {name: path for name in _FILE_ARGUMENTS if (path := arguments.get(name))}


def card_for(dtype: object) -> tuple[int, int] | None:
    """The compute capability, if it can change how values of this dtype are stored. B200 rearranges NVFP4's scales."""
    is_quantized = getattr(dtype, "itemsize", None) == 1
    return torch.cuda.get_device_capability() if is_quantized and torch.cuda.is_available() else None


def _counts(argument: str) -> bool:
    """Whether the argument's value is in the key. SGLang keeps its own notes under private names."""
    return not (argument in HARMLESS_ARGUMENTS or argument in _FILE_ARGUMENTS or argument.startswith("_"))


def _without_length(fields: Mapping[str, Any]) -> dict[str, Any]:
    """SGLang adds `context_len` to the configuration of the model and of its parts."""
    return {
        name: _without_length(value) if isinstance(value, Mapping) else value
        for name, value in fields.items()
        if name != "context_len"
    }


def _rope_settings(fields: Mapping[str, Any], *, is_rope: bool = False) -> Iterator[Mapping[str, Any]]:
    """Yields the RoPE settings of all sub-models and layer types."""
    if is_rope:
        yield fields
    for name, value in fields.items():
        if isinstance(value, Mapping):
            yield from _rope_settings(value, is_rope=is_rope or "rope" in name)


def _depends_on_length(rope: Mapping[str, Any]) -> bool:
    """Some models pass `--context-length` to RoPE as its longest position, from which these scalings derive angles."""
    scaling = rope.get("rope_type", rope.get("type"))
    if scaling in (None, "default", "linear"):
        return False
    return scaling in ("dynamic", "longrope") or "original_max_position_embeddings" not in rope
