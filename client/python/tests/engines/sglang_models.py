"""SGLang's device pools for each kind of model, from which it builds its host pools."""

from typing import Any

import torch
from sglang.srt.configs.mamba_utils import Mamba2CacheParams, Mamba2StateShape
from sglang.srt.mem_cache import memory_pool
from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator
from sglang.srt.mem_cache.allocator.swa import SWATokenToKVPoolAllocator
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.deepseek_v4_memory_pool import DeepSeekV4TokenToKVPool
from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool
from sglang.srt.mem_cache.unified_cache.component_type import ComponentType

from quarry_store._kv.sglang.compat import SGLANG

IS_OLD = SGLANG.is_before((1, 0))
PAGE = 64
WINDOW_PAGES = 2
COMPRESSED_PAGE = 256

_COMMON = {"page_size": PAGE, "dtype": torch.bfloat16, "device": "cpu"}
_HEADS = {"head_num": 4, "head_dim": 16}
_LATENT = {"kv_lora_rank": 512, "qk_rope_head_dim": 64}
_PLAIN = {
    "mha": (memory_pool.MHATokenToKVPool, {"head_num": 8, "head_dim": 128}),
    "narrow": (memory_pool.MHATokenToKVPool, {"head_num": 1, "head_dim": 16}),
    "asymmetric": (memory_pool.MHATokenToKVPool, {"head_num": 4, "head_dim": 192, "v_head_dim": 128}),
    "mxfp8": (memory_pool.MHATokenToKVPoolMXFP8, {"head_num": 2, "head_dim": 128, "dtype": torch.float8_e4m3fn}),
    "mla": (memory_pool.MLATokenToKVPool, _LATENT),
    "sparse": (memory_pool.DSATokenToKVPool, {**_LATENT, "index_head_dim": 128, "kv_cache_dim": 576}),
}


def device_pool(model: str, tokens: int, **shape: Any) -> Any:
    pool_type, defaults = _PLAIN[model]
    return pool_type(size=tokens, enable_memory_saver=False, **(_COMMON | {"layer_num": 4} | defaults | shape))


def cache_parameters(model: str, tokens: int, **shape: Any) -> CacheInitParams:
    if model == "window":
        layers = {"full_attention_layer_ids": [0, 2], "swa_attention_layer_ids": [1, 3]}
        return _with_window(SWAKVPool(size=tokens, size_swa=tokens // 2, **(_COMMON | _HEADS | layers | shape)), tokens)
    if model == "compressed":
        return _with_window(_compressed_pool(tokens), tokens)
    if model == "mamba":
        return _with_state(tokens, _HEADS)
    if model == "mla-mamba":
        return _with_state(tokens, {**_HEADS, **_LATENT, "use_mla": True})
    return _parameters(_allocator(device_pool(model, tokens, **shape), tokens), _requests(tokens), {})


def _compressed_pool(tokens: int) -> Any:
    """DeepSeek V4 keeps all its bytes in further pools."""
    return DeepSeekV4TokenToKVPool(
        max_num_reqs=1,
        swa_size=tokens,
        c4_size=tokens // 4,
        c128_size=tokens // 128,
        c4_state_pool_size=tokens,
        c128_state_pool_size=tokens,
        page_size=COMPRESSED_PAGE,
        swa_page_size=COMPRESSED_PAGE,
        dtype=torch.float8_e4m3fn,
        c4_state_dtype=torch.float32,
        c128_state_dtype=torch.float32,
        qk_nope_head_dim=448,
        qk_rope_head_dim=64,
        indexer_head_dim=128,
        layer_num=3,
        start_layer=0,
        end_layer=3,
        device="cpu",
        enable_memory_saver=False,
        compression_ratios=[4, 128, 4],
    )


def _with_window(pool: Any, tokens: int) -> CacheInitParams:
    allocator = SWATokenToKVPoolAllocator(tokens, tokens // 2, pool.page_size, pool.dtype, "cpu", pool, False)
    window = WINDOW_PAGES * pool.page_size
    slots = {"SWA": {"family": "window", "window": window}}
    return _parameters(allocator, _requests(tokens), slots, sliding_window_size=window)


def _with_state(tokens: int, shape: dict[str, Any]) -> CacheInitParams:
    state = Mamba2StateShape.create(
        tp_world_size=1, intermediate_size=64, n_groups=1, num_heads=4, head_dim=16, state_size=16, conv_kernel=4
    )
    requests = memory_pool.HybridReqToTokenPool(
        size=1,
        mamba_size=4,
        mamba_spec_state_size=1,
        device="cpu",
        enable_memory_saver=False,
        cache_params=Mamba2CacheParams(shape=state, layers=[1, 3]),
        mamba_layer_ids=[1, 3],
        enable_mamba_extra_buffer=True,
        **{"max_context_len" if IS_OLD else "row_width": tokens},
    )
    pool = memory_pool.HybridLinearKVPool(
        size=tokens, full_attention_layer_ids=[0, 2], mamba_pool=requests.mamba_pool, **_COMMON, **shape
    )
    allocator = _allocator(pool, tokens)
    if not IS_OLD:
        from sglang.srt.mem_cache.kv_cache_configurator import runner_state

        allocator.state = runner_state(requests, allocator, table_owns_state=True)
    slots = {"MAMBA": {"family": "state", "checkpoint_interval": PAGE}}
    return _parameters(allocator, requests, slots, enable_mamba_extra_buffer=True)


def _allocator(pool: Any, tokens: int) -> Any:
    return PagedTokenToKVPoolAllocator(
        size=tokens, kvcache=pool, need_sort=False, **(_COMMON | {"page_size": pool.page_size})
    )


def _requests(tokens: int) -> Any:
    return memory_pool.ReqToTokenPool(1, tokens, "cpu", False)


def _parameters(allocator: Any, requests: Any, slots: dict[str, dict[str, Any]], **options: Any) -> CacheInitParams:
    slots = {"FULL": {"family": "token"}, **slots}
    if IS_OLD:
        options["tree_components"] = tuple(ComponentType[name] for name in slots)
    else:
        from sglang.srt.mem_cache.kv.plan import TreeSlot

        options["tree_slots"] = tuple(TreeSlot(component=name, **slot) for name, slot in slots.items())
    return CacheInitParams(False, requests, allocator, allocator.page_size, **options)
