"""Like `vllm_on_cpu.py`, for vLLM 0.33, the last release that LMCache 0.5.6 and 0.5.7 work with.

That release has another model runner for CPUs. Only kernels are replaced, and nothing of LMCache.
"""

import os
from typing import Any

os.environ["VLLM_TARGET_DEVICE"] = "cpu"
# The sampler would compile a kernel during the first request.
os.environ["TORCHDYNAMO_DISABLE"] = "1"

import torch
from vllm import _custom_ops

import vllm_kernels as kernels


def fill_slots(starts: Any, positions: Any, tables: Any, slots: Any, block_tokens: int) -> None:
    kernels.fill_slots(tables, slots, torch.arange(len(starts) - 1), starts, positions, block_tokens, True, -1)


torch.ops._C.init_cpu_memory_env = lambda _: None
torch.ops._C.compute_slot_mapping_kernel_impl = fill_slots
torch.ops._C.greedy_argmax = lambda logits: logits.argmax(-1)
_custom_ops.cpu_attn_get_scheduler_metadata = lambda **_: None
_custom_ops.cpu_attn_reshape_and_cache = kernels.write_cache
_custom_ops.cpu_attention_with_kv_cache = kernels.attend

if __name__ == "__main__":
    from vllm.entrypoints.cli.main import main

    main()
