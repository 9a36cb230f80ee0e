"""The command `vllm` of the CUDA wheel, on a CPU: `python vllm_on_cpu.py serve MODEL ...`.

Only kernels, streams and the check for a GPU are replaced. The server, scheduler, connectors and tiers are vLLM's own.
Its spawned processes import this file again.
"""

import os
from types import SimpleNamespace
from typing import Any

os.environ["VLLM_TARGET_DEVICE"] = "cpu"

import torch
import vllm.triton_utils
from vllm import _cpu_ops, _custom_ops
from vllm.platforms.cpu import CpuPlatform

import vllm_kernels as kernels


def select_the_runner_without_triton() -> None:
    """On x86, vLLM insists on triton-cpu, which PyPI lacks. It has another model runner for other CPUs."""
    check = CpuPlatform.check_and_update_config

    def check_without_triton(config: object) -> None:
        vllm.triton_utils.HAS_TRITON = True
        try:
            check(config)
        finally:
            vllm.triton_utils.HAS_TRITON = False

    CpuPlatform.check_and_update_config = staticmethod(check_without_triton)
    CpuPlatform.uses_standalone_cpu_model_runner = staticmethod(lambda: True)
    torch.ops._C.init_cpu_memory_env = lambda _: None


def replace_kernels() -> None:
    _cpu_ops.cpu_attn_get_scheduler_metadata = lambda **_: None
    _cpu_ops.cpu_attn_reshape_and_cache = kernels.write_cache
    _cpu_ops.cpu_attention_with_kv_cache = kernels.attend
    _cpu_ops.prepare_prefill_inputs_cpu = kernels.fill_prompt_tokens
    _cpu_ops.prepare_pos_seq_lens_cpu = kernels.fill_positions
    _cpu_ops.combine_sampled_and_draft_tokens_cpu = kernels.fill_sampled_tokens
    _cpu_ops.post_update_cpu = kernels.record_step
    _cpu_ops.gather_block_table_cpu = kernels.gather_block_tables
    _cpu_ops.compute_slot_mapping_cpu = kernels.fill_slots
    _cpu_ops.gumbel_sample_cpu = lambda logits, *_: logits.argmax(-1)
    # Like the real kernel, this changes the experts' layout, which an update must do again.
    _cpu_ops.cpu_prepack_moe_weight = lambda weight, _: weight.flip(-1)
    _cpu_ops.cpu_fused_moe = kernels.mix_experts
    _cpu_ops.cpu_gemm_wna16 = kernels.multiply_by_int4
    _custom_ops.swap_blocks_batch = kernels.copy_blocks


def replace_the_convolution() -> None:
    """LFM2, the cheapest model with recurrent state, needs only this kernel besides."""
    from vllm.model_executor.layers.mamba.ops.cpu import causal_conv1d

    def update(x: Any, state: Any, weight: Any, bias: Any, activation: Any, conv_state_indices: Any) -> Any:
        own = state[conv_state_indices].contiguous()
        output = causal_conv1d.causal_conv1d_update_torch(x.unsqueeze(-1), own, weight, bias, activation)
        state[conv_state_indices] = own
        return output.squeeze(-1)

    causal_conv1d.causal_conv1d_update_cpu = update


def allow_offloading() -> None:
    """vLLM offloads only from an accelerator. Its placeholders for streams and events make the copies synchronous."""
    from vllm.v1.kv_offload.cpu import spec
    from vllm.v1.worker.cpu import shm

    shm._EventPlaceholder.elapsed_time = lambda *_: 1.0
    shm._EventPlaceholder.query = lambda _: True
    stream = shm._StreamPlaceholder
    CpuPlatform.Stream = CpuPlatform.stream = CpuPlatform.current_stream = stream

    # Before 0.36, the spec asks the platform.
    if hasattr(spec, "current_platform"):
        spec.current_platform = type("Accelerator", (CpuPlatform,), {"is_cuda_alike": lambda _: True})()
        return

    from vllm.v1.kv_offload.cpu.engines.torch import TorchCopyEngine, TorchEngineConfig
    from vllm.v1.kv_offload.cpu.platforms import base, factory

    class Runtime(base.DeviceRuntime):  # type: ignore[misc]
        capabilities = base.RuntimeCapabilities(cpu_offload=True, shared_region=True)

        def create_copy_engine(self, *, device_to_cpu: bool, **_: object) -> Any:
            config = TorchEngineConfig(SimpleNamespace(Stream=stream, stream=stream), kernels.copy_blocks)
            return TorchCopyEngine(config, device_to_cpu=device_to_cpu)

    factory.DeviceRuntimeFactory._registry[CpuPlatform._enum] = lambda: Runtime


select_the_runner_without_triton()
replace_kernels()
replace_the_convolution()
allow_offloading()

if __name__ == "__main__":
    from vllm.entrypoints.cli.main import main

    main()
