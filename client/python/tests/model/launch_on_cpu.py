"""`python -m sglang.launch_server` without a GPU. It skips pinning, and replaces HiCache's two CUDA copy kernels."""

import runpy
from typing import Any

import torch
from sglang.srt.mem_cache.pool_host import common, mha


def load(pool: Any, device_pool: object, host: Any, device: Any, layer: int, io_backend: str, **_: object) -> None:
    pool.device_k_buffers[layer][device] = pool.k_buffer[host, layer]
    pool.device_v_buffers[layer][device] = pool.v_buffer[host, layer]


def back_up(pool: Any, device_pool: object, host: Any, device: Any, io_backend: str) -> None:
    pool.k_buffer[host] = torch.stack([layer[device] for layer in pool.device_k_buffers], 1)
    pool.v_buffer[host] = torch.stack([layer[device] for layer in pool.device_v_buffers], 1)


# The scheduler is a spawned process that imports this file again.
common._cuda_host_register = lambda *_, **__: None
mha.MHATokenToKVPoolHost.load_to_device_per_layer = load
mha.MHATokenToKVPoolHost.backup_from_device_all_layer = back_up
torch.cpu.Stream.synchronize = lambda _: None

if __name__ == "__main__":
    runpy.run_module("sglang.launch_server", run_name="__main__")
