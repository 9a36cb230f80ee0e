"""Selects what determines a chunk's bytes from vLLM's configuration. Engines share chunks only if all of it is equal.

A setting that is wrongly left out makes a model answer with the wrong KV, whereas a needless one only costs hits. Of
the model and the cache, every setting therefore counts unless it is listed here as harmless, also in future releases.

The connector, the tier and LMCache's connector share this file, so it must import under the releases of all.
"""

import dataclasses
import os
from collections.abc import Iterator, Mapping, Set
from typing import Any

import vllm
from vllm import envs
from vllm.platforms import current_platform

from ..._engines.releases import parse_release
from ..identity.fingerprint import fingerprint
from ..identity.plain import NamedList, plain

_HARMLESS_IN_MODEL = {
    # The tokens are in the key.
    *("tokenizer", "tokenizer_mode", "tokenizer_revision", "skip_tokenizer_init", "enable_prompt_embeds"),
    # Sampling.
    *("generation_config", "override_generation_config", "logits_processors", "logprobs_mode", "masked_token_ids"),
    *("max_logprobs", "pooler_config", "return_sampling_mask", "use_fp64_gumbel", "enable_trace_replay"),
    # Serving.
    *("allow_deprecated_quantization", "allowed_local_media_path", "allowed_media_domains", "hf_token"),
    *("io_processor_plugin", "renderer_num_workers", "served_model_name", "trust_remote_code"),
    # Execution and memory.
    *("checkpoint_prepare_on_startup", "disable_cascade_attn", "enable_cumem_allocator", "enable_nccl_comm_suspend"),
    *("enable_sleep_mode", "enforce_eager", "sleep_mode_backend", "sleep_mode_offload_cudagraph"),
    "sleep_preserve_parameter_names",
    # These count through their effect, which `_model` describes.
    *("hf_config", "hf_config_path", "hf_overrides", "hf_text_config", "max_model_len", "multimodal_config"),
    *("seed", "spec_target_max_model_len"),
    # These say where the weights are. Their content counts instead.
    *("model", "model_weights", "revision"),
}
_HARMLESS_IN_CACHE = {
    # Memory.
    *("enable_extensible_kv_cache", "gpu_memory_utilization", "kv_cache_max_concurrency", "kv_cache_memory_bytes"),
    *("kv_cache_size_tokens", "kv_offloading_backend", "kv_offloading_size", "num_cpu_blocks", "num_gpu_blocks"),
    *("num_gpu_blocks_override", "simple_cpu_offload_num_blocks"),
    # Which blocks the engine keeps.
    *("enable_prefix_caching", "prefix_cache_retention_interval"),
    # These count through their effect, which the adapter describes. A worker fills some in, so their values also depend
    # on whether it shares the scheduler's process.
    *("cache_dtype", "cache_hit_alignment_tokens", "effective_attention_block_size", "hash_block_size"),
    "user_specified_block_size",
}
# The other sections mostly tune speed. These of their settings change the KV.
_RELEVANT = {
    "attention_config": ("backend", "backend_per_kind", "indexer_kv_dtype", "use_non_causal"),
    "lora_config": ("default_mm_loras", "enable_tower_connector_lora", "target_modules"),
}
_RELEVANT_IN_MULTIMODAL = (
    *("media_io_kwargs", "mm_device_do_normalize", "mm_encoder_attn_dtype", "mm_processor_kwargs"),
    *("video_pruning_method", "video_pruning_rate"),
)
_RELEVANT_VARIABLES = (
    *("VLLM_FP8_MOE_REQUANT", "VLLM_FP8_MOE_REQUANT_ACT", "VLLM_HUMMING_INPUT_QUANT_CONFIG"),
    *("VLLM_HUMMING_ONLINE_QUANT_CONFIG", "VLLM_MLA_DISABLE", "VLLM_ROCM_MUSE_MOE_ONLINE_QUANT"),
    *("VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT", "VLLM_SSM_CONV_STATE_LAYOUT"),
)
# These loaders choose the same files of a checkpoint, and read them as they are.
_PLAIN_LOADERS = {"auto", "fastsafetensors", "hf", "instanttensor", "quarry", "runai_streamer", "safetensors"}
_UNQUANTIZED = ("auto", "bfloat16", "float16")
# These kinds of rotary position embedding (RoPE) give the same KV whatever `max_model_len` is. An unlisted kind, such
# as LongRoPE, may choose its frequencies by that setting, which then counts.
_ROPES_FOR_ANY_LENGTH = {"default", "deepseek_yarn", "linear", "llama3", "mrope", "proportional", "yarn"}


def describe(config: Any, kv_cache_config: Any) -> dict[str, Any]:
    """Describes an engine, apart from its weights, as plain data for JSON. `config` is its `VllmConfig`."""
    release = parse_release(vllm.__version__)
    parts = {
        # A release may rearrange a block without a change of any setting.
        "release": release[:2] if release else vllm.__version__,
        "device": current_platform.device_name,
        "variables": {name: getattr(envs, name, None) for name in _RELEVANT_VARIABLES},
        "model": _model(config.model_config, config.load_config),
        "draft": _draft(config),
        "cache": _fields_except(config.cache_config, _HARMLESS_IN_CACHE),
        "encoding": _encoding(config.cache_config, kv_cache_config),
        "stages": _stages(config.parallel_config, kv_cache_config),
        "additional": config.additional_config,
        # vLLM's hashes of the tokens already depend on it. It stands here so that the log shows it.
        "hash_seed": os.environ.get("PYTHONHASHSEED"),
    }
    for section, names in _RELEVANT.items():
        parts[section] = _fields_that_are_set(getattr(config, section), names)
    return {name: plain(value) for name, value in parts.items()}


def draft_of(config: Any) -> tuple[Any, Any] | None:
    """The `ModelConfig` and `LoadConfig` of the draft model. Speculation by n-grams has no such model."""
    speculation = config.speculative_config
    if speculation is None or speculation.draft_model_config in (None, config.model_config):
        return None
    return speculation.draft_model_config, speculation.draft_load_config or config.load_config


def _model(model: Any, load: Any) -> dict[str, Any]:
    fields = _fields_except(model, _HARMLESS_IN_MODEL)
    # vLLM has applied `--hf-overrides` to this.
    fields["architecture"] = plain(model.hf_config)
    if not _ROPES_FOR_ANY_LENGTH.issuperset(_rope_types(fields["architecture"])):
        fields["max_model_len"] = model.max_model_len
    if load.load_format not in _PLAIN_LOADERS:
        fields["loader"] = NamedList(load_format=load.load_format, extra_config=load.model_loader_extra_config)
    if load.load_format == "dummy":
        fields["seed"] = model.seed
    fields["ignored files"] = load.ignore_patterns
    fields["multimodal"] = _fields_that_are_set(model.multimodal_config, _RELEVANT_IN_MULTIMODAL)
    if scales := getattr(model.multimodal_config, "mm_encoder_fp8_scale_path", None):
        fields["encoder_scales"] = fingerprint(scales) or scales
    return fields


def _draft(config: Any) -> dict[str, Any] | None:
    """A chunk also holds the KV of a draft model's layers."""
    draft = draft_of(config)
    if draft is None:
        return None
    settings = _fields_that_are_set(config.speculative_config, ("attention_backend", "kv_cache_dtype", "method"))
    return {"model": _model(*draft), **settings}


def _encoding(cache: Any, kv_cache_config: Any) -> list[Any] | None:
    """How quantized KV is stored. One setting gives other bytes on other cards.

    MI300 stores `fp8` as `e4m3fnuz` and other cards as `e4m3fn`, and B200 rearranges the scales of NVFP4.
    """
    dtypes = [spec.dtype for spec in _layer_specs(kv_cache_config) if hasattr(spec, "dtype")]
    if cache.cache_dtype in _UNQUANTIZED and all(dtype.itemsize > 1 for dtype in dtypes):
        return None
    return NamedList(
        kv_cache_dtype=cache.cache_dtype,
        fp8_dtype=current_platform.fp8_dtype(),
        compute_capability=current_platform.get_device_capability(),
    )


def _layer_specs(kv_cache_config: Any) -> Iterator[Any]:
    for group in kv_cache_config.kv_cache_groups:
        # Before 0.35, a group has one spec, which may consist of those of its layers.
        spec = getattr(group, "kv_cache_spec", group)
        yield from spec.kv_cache_specs.values() if hasattr(spec, "kv_cache_specs") else [spec]


def _stages(parallel: Any, kv_cache_config: Any) -> object:
    """Which layers each stage of a pipeline has. The splits 5,7 and 7,5 give chunks of the same size."""
    if parallel.pipeline_parallel_size == 1:
        return None
    # Before 0.35, the scheduler does not see the stages. Only this variable changes vLLM's own split.
    if not hasattr(kv_cache_config, "pipeline_stages"):
        return envs.VLLM_PP_LAYER_PARTITION
    return [stage.layers for stage in kv_cache_config.pipeline_stages]


def _rope_types(architecture: Mapping[Any, Any]) -> Iterator[str]:
    """A model may have one for each of its parts and kinds of layers."""
    for name, value in architecture.items():
        if isinstance(value, Mapping):
            yield from _rope_types(value)
        elif name == "rope_type":
            yield str(value)


def _fields_except(section: Any, harmless: Set[str]) -> dict[str, Any]:
    names = (field.name for field in dataclasses.fields(section))
    return {name: getattr(section, name, None) for name in names if name not in harmless and not name.startswith("_")}


def _fields_that_are_set(section: Any, names: tuple[str, ...]) -> dict[str, Any]:
    """The settings among `names` that are neither missing, empty nor false.

    A section that is `None` and one that sets none of them both give `{}`. So `--enable-lora` alone, which adds a
    section but changes no block, keeps the identity.
    """
    return {name: value for name in names if (value := getattr(section, name, None))}
