"""`python -m sglang.launch_server` without a GPU.

It skips pinning, replaces HiCache's two CUDA copy kernels, and lets torch's attention read a sliding window's pool.
"""

import runpy
import sys
from typing import Any

import torch
from sglang.srt.layers.attention.attention_registry import register_attention_backend
from sglang.srt.mem_cache.pool_host import base, common, mha
from sglang.srt.rust_extensions import torch_build


def tokens(pool: Any, host: Any) -> tuple[Any, ...]:
    """Indexes a host buffer by token. The result has the axes token, head and layer, or token, layer and head."""
    if pool.layout == "page_head":
        return host // pool.page_size, slice(None), host % pool.page_size
    return (host,)


def load(pool: Any, device_pool: object, host: Any, device: Any, layer: int, io_backend: str, **_: object) -> None:
    pool.device_k_buffers[layer][device] = pool.k_buffer[*tokens(pool, host), layer]
    pool.device_v_buffers[layer][device] = pool.v_buffer[*tokens(pool, host), layer]


def back_up(pool: Any, device_pool: object, host: Any, device: Any, io_backend: str) -> None:
    axis = 2 if pool.layout == "page_head" else 1
    pool.k_buffer[tokens(pool, host)] = torch.stack([layer[device] for layer in pool.device_k_buffers], axis)
    pool.v_buffer[tokens(pool, host)] = torch.stack([layer[device] for layer in pool.device_v_buffers], axis)


def attention_with_window(runner: Any) -> Any:
    # Importing a backend takes seconds, which only the scheduler has to spend.
    from sglang_attention import WindowAttention

    return WindowAttention(runner)


# The scheduler is a spawned process that imports this file again.
common._cuda_host_register = lambda *_, **__: None
# By default, SGLang allocates no host pool unless 10 GiB stay free.
base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 1 << 30
mha.MHATokenToKVPoolHost.load_to_device_per_layer = load
mha.MHATokenToKVPoolHost.backup_from_device_all_layer = back_up
# SGLang demands `intel_amx` for gpt-oss, and then falls back to `torch_native` if the processor lacks AMX.
for name in ("intel_amx", "torch_native"):
    register_attention_backend(name)(attention_with_window)
torch.cpu.Stream.synchronize = lambda _: None
# A release of memory waits for the device that torch was built for.
torch.cuda.synchronize = lambda *_: None
# Users get the Rust tree core. Beside the tests' newer torch, SGLang would fall back to its Python core.
torch_build._MAX_SUPPORTED_TORCH = (sys.maxsize, 0)

if __name__ == "__main__":
    runpy.run_module("sglang.launch_server", run_name="__main__")
