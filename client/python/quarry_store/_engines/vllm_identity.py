"""Selects what determines a chunk's bytes from vLLM's configuration. Engines share chunks only if all of it is equal.

A setting that is wrongly left out makes a model answer with the wrong KV, whereas a needless one only costs hits. Of
the model and the cache, every setting therefore counts unless it is listed here as harmless, also in future releases.
"""

import dataclasses
import logging
from collections.abc import Iterator, Mapping, Set
from typing import Any

from .fingerprint import HubModel, fingerprint, hub_model
from .plain import plain
from .vllm_compat import VLLM, FileMapper, OffloadingSpec, current_platform, envs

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
    *("model", "revision", "seed", "spec_target_max_model_len"),
}
_HARMLESS_IN_CACHE = {
    # Memory.
    *("enable_extensible_kv_cache", "gpu_memory_utilization", "kv_cache_max_concurrency", "kv_cache_memory_bytes"),
    *("kv_cache_size_tokens", "kv_offloading_backend", "kv_offloading_size", "num_cpu_blocks", "num_gpu_blocks"),
    *("num_gpu_blocks_override", "simple_cpu_offload_num_blocks"),
    # Which blocks the engine keeps.
    *("enable_prefix_caching", "prefix_cache_retention_interval"),
    # These count through their effect, which `_format` describes. A worker fills some in, so their values also depend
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
# These loaders read the checkpoint as it is.
_PLAIN_LOADERS = {"auto", "fastsafetensors", "hf", "instanttensor", "npcache", "pt", "runai_streamer", "safetensors"}
# These kinds of rotary position embedding (RoPE) give the same KV whatever `max_model_len` is. An unlisted kind, such
# as LongRoPE, may choose its frequencies by that setting, which then counts.
_ROPES_FOR_ANY_LENGTH = {"default", "deepseek_yarn", "linear", "llama3", "mrope", "proportional", "yarn"}

_logger = logging.getLogger("quarry_store")


def identity(config: Any, spec: OffloadingSpec, chunk_bytes: int, salt: str) -> Any:
    """Describes an engine as plain data for JSON. `config` is its `VllmConfig`."""
    fields = {
        # A release may rearrange a block without a change of any setting.
        "release": VLLM.release[:2] if VLLM.release else VLLM.version,
        "device": current_platform.device_name,
        "variables": {name: getattr(envs, name, None) for name in _RELEVANT_VARIABLES},
        "format": _format(spec, chunk_bytes),
        "model": _model(config.model_config, config.load_config, salt),
        "draft": _draft(config, salt),
        "cache": _fields_except(config.cache_config, _HARMLESS_IN_CACHE),
        "additional": config.additional_config,
        "salt": salt,
    }
    for section, names in _RELEVANT.items():
        fields[section] = _fields_that_are_set(getattr(config, section), names)
    return plain(fields)


def _format(spec: OffloadingSpec, chunk_bytes: int) -> dict[str, Any]:
    """The arrangement of a chunk.

    "run" says over how many ranks the model is split (tensor, pipeline and context parallelism). `parallel_agnostic`
    lets vLLM disregard these numbers if a chunk is the same for all of them.
    """
    config = spec.config
    mapper = FileMapper.from_offloading_spec("", spec, config.cache.blocks_per_chunk, parallel_agnostic=True)
    return {
        # `_model` names the model.
        "run": {name: value for name, value in mapper.get_run_config().items() if name != "model_name"},
        "rank": mapper.rank,
        "groups": config.groups,
        "layout": config.kv_cache_layout,
        "bytes": chunk_bytes,
    }


def _model(model: Any, load: Any, salt: str) -> dict[str, Any]:
    fields = _fields_except(model, _HARMLESS_IN_MODEL)
    # vLLM has applied `--hf-overrides` to this.
    fields["architecture"] = plain(model.hf_config)
    fields["weights"] = _weights(model, salt)
    if not _ROPES_FOR_ANY_LENGTH.issuperset(_rope_types(fields["architecture"])):
        fields["max_model_len"] = model.max_model_len
    if load.load_format not in _PLAIN_LOADERS:
        fields["loader"] = [load.load_format, load.model_loader_extra_config]
    if load.load_format == "dummy":
        fields["seed"] = model.seed
    fields["multimodal"] = _fields_that_are_set(model.multimodal_config, _RELEVANT_IN_MULTIMODAL)
    if scales := getattr(model.multimodal_config, "mm_encoder_fp8_scale_path", None):
        fields["encoder_scales"] = fingerprint(scales) or scales
    return fields


def _draft(config: Any, salt: str) -> dict[str, Any] | None:
    """A chunk also holds the KV of a draft model's layers. Speculation by n-grams has no such model."""
    speculation = config.speculative_config
    if speculation is None or speculation.draft_model_config in (None, config.model_config):
        return None
    load = speculation.draft_load_config or config.load_config
    settings = _fields_that_are_set(speculation, ("attention_backend", "kv_cache_dtype", "method"))
    return {"model": _model(speculation.draft_model_config, load, salt), **settings}


def _weights(model: Any, salt: str) -> object:
    """Identifies the weights: by their commit on Hugging Face, or else by the user's `salt`, or else by a hash."""
    # Online, vLLM resolves the revision. Offline, it replaces the name by a path in the cache.
    if commit := getattr(model.revision, "resolved", None):
        return HubModel(model.model, commit)
    if cached := hub_model(model.model):
        return cached
    if salt:
        # `identity` adds the salt itself. It stands in for the hash, so the weights need not be read.
        return [model.model, model.revision, None]
    content = fingerprint(model.model)
    if content is None:
        _logger.warning(
            "Quarry knows the model %r only by its name, so other weights of that name would share its blocks. "
            'Set "salt" in the settings of the tier.',
            model.model,
        )
    return [model.model, model.revision, content]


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
