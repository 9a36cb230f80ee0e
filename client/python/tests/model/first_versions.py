"""An engine's own loader, without a server: `first_versions.py ENGINE CASE...`. It needs a process of its own.

A case is a family, which must load whole and be refused without any one tensor, or a function below.
"""

import gc
import json
import os
import sys
import tempfile
import threading
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

import quarry_store
from quarry_store import ConfigurationError, Weights
from vllm_models import quantize_by_gptq

Tensors: TypeAlias = dict[str, Any]
Load: TypeAlias = Callable[..., Any]
"""Takes a model's folder, a URL and the engine's options, and returns the engine's model."""

# The tests run one engine at a time, in their own network namespace.
RENDEZVOUS = "tcp://127.0.0.1:29555"
SMALL = {"vocab_size": 256, "hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 1, "head_dim": 64}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 2, "tie_word_embeddings": False, "pad_token_id": 0}
SHARED_KV = {
    "num_hidden_layers": 4,
    "num_kv_shared_layers": 2,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
}
GEMMA_KERNELS = (
    "gemma_qkv_rmsnorm_cpu",
    "gemma_rmsnorm_residual_scalar_cpu",
    "gemma_dual_rmsnorm_residual_scalar_cpu",
    "gemma4_fused_routing_cpu",
    "gemma_routing_post_topk_cpu",
)
FAMILIES: dict[str, dict[str, Any]] = {
    "biases": {"model_type": "qwen2"},
    "tied": {"model_type": "qwen3", "tie_word_embeddings": True},
    "experts": {"model_type": "qwen3_moe", "num_experts": 2, "num_experts_per_tok": 2, "moe_intermediate_size": 128},
    "gptq": {"model_type": "llama"},
    "shared_kv": {
        "model_type": "gemma4_text",
        "tie_word_embeddings": True,
        "vocab_size_per_layer_input": 256,
        "global_head_dim": 64,
        **SHARED_KV,
    },
}


def write(folder: Path, family: str) -> Tensors:
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(AutoConfig.for_model(**SMALL | HEADS | FAMILIES[family])).save_pretrained(folder)
    if family == "gptq":
        quantize_by_gptq(folder, seed=0)
    tensors = {name: it.clone() for name, it in load_file(folder / "model.safetensors").items()}
    (folder / "model.safetensors").unlink()
    return tensors


def configure_vllm(folder: Path, url: str, **options: Any) -> Any:
    import vllm_on_cpu  # noqa: F401

    # isort: split
    from vllm.engine.arg_utils import EngineArgs

    settings = {"load_format": "quarry", "model_loader_extra_config": {"weights": url}, "dtype": "bfloat16"}
    arguments = EngineArgs(str(folder), skip_tokenizer_init=True, enforce_eager=True, max_model_len=64, **settings)
    vars(arguments).update(options)
    return arguments.create_engine_config()


def load_in_vllm(folder: Path, url: str, **options: Any) -> Any:
    config = configure_vllm(folder, url, **options)

    from vllm import distributed
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.model_loader import get_model

    with set_current_vllm_config(config):
        if not torch.distributed.is_initialized():
            distributed.init_distributed_environment(1, 0, RENDEZVOUS, 0, "gloo")
            # Later models need the group of the experts.
            with patch.object(type(config.model_config), "is_moe", new=True):
                distributed.initialize_model_parallel()
        # vLLM collects garbage twice in each load, which takes seconds with all its modules.
        gc.freeze()
        return get_model(vllm_config=config)


def load_in_sglang(folder: Path, url: str, **options: Any) -> Any:
    import launch_on_cpu  # noqa: F401

    # isort: split
    from sglang.srt import runtime_context
    from sglang.srt.configs.device_config import DeviceConfig
    from sglang.srt.configs.load_config import LoadConfig
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.distributed import parallel_state
    from sglang.srt.layers.dp_attention import initialize_dp_attention
    from sglang.srt.model_loader import get_model
    from sglang.srt.plugins.hook_registry import HookRegistry
    from sglang.srt.server_args import ServerArgs

    from quarry_store._weights.live.sglang_rank import Rank
    from quarry_store._weights.live.sglang_server import install
    from quarry_store._weights.live.source import Source

    config = ModelConfig(str(folder), dtype="bfloat16", **options)
    if Rank.current is None:
        # SGLang's Gemma 4 looks for these kernels while it is imported.
        vars(torch.ops.sgl_kernel).update(dict.fromkeys(GEMMA_KERNELS))
        install(url)
        HookRegistry.apply_hooks()
        arguments = ServerArgs(model_path=str(folder), device="cpu", attention_backend="torch_native")
        runtime_context.publish(arguments, role="scheduler", ranks=runtime_context.SpawnRanks(world_rank=0))
        parallel_state.init_distributed_environment(1, 0, RENDEZVOUS, 0, "gloo")
        parallel_state.initialize_model_parallel()
        initialize_dp_attention(arguments)
    assert Rank.current
    Rank.__init__(Rank.current, Source(url))
    return get_model(model_config=config, load_config=LoadConfig(), device_config=DeviceConfig("cpu"))


class Rig:
    def __init__(self, client: quarry_store.Client, load: Load, folder: Path) -> None:
        self.client, self.folder, self._load = client, folder, load

    def publish(self, tensors: Tensors) -> tuple[str, Weights]:
        name = uuid.uuid4().hex
        policy = self.client.weights("models", name)
        policy.publish(tensors, step=0)
        return name, policy

    def start(self, name: str, **options: Any) -> Any:
        return self._load(self.folder, f"quarry://models/{name}", **options)

    def load(self, tensors: Tensors, **options: Any) -> Any:
        return self.start(self.publish(tensors)[0], **options)

    def check_each(self, tensors: Tensors, **options: Any) -> None:
        model = self.load(tensors, **options)
        assert not any(it.float().isnan().any() for it in model.parameters() if it.element_size() > 1)
        for name in tensors:
            print("without", name, flush=True)
            with pytest.raises(ConfigurationError, match=r"^version \S+ is refused: .*(lacks|has no scale)"):
                self.load({key: it for key, it in tensors.items() if key != name}, **options)


def omitted(rig: Rig) -> None:
    """Gemma 4's last layers have no keys or values."""
    tensors = write(rig.folder, "shared_kv")
    rig.load({name: it for name, it in tensors.items() if not ("layers.3." in name and ".k_proj" in name)})
    with pytest.raises(ConfigurationError, match=r"part 2 of 3 of model.layers.1.self_attn.qkv_proj.weight"):
        rig.load({name: it for name, it in tensors.items() if name != "model.layers.1.self_attn.k_proj.weight"})


def heads(rig: Rig) -> None:
    """A tied model takes a version with or without a copy of its head, whatever its folder has."""
    tensors = write(rig.folder, "tied")
    copy = {"lm_head.weight": tensors["model.embed_tokens.weight"].clone()}
    save_file(tensors | copy, rig.folder / "model.safetensors")
    for version in tensors, tensors | copy:
        assert rig.load(version).lm_head.weight.equal(copy["lm_head.weight"].bfloat16())
    copy["lm_head.weight"][-1, -1] += 1
    with pytest.raises(ConfigurationError, match=r"lm_head\.weight differs from the tied embedding"):
        rig.load(tensors | copy)


def lost(rig: Rig, **options: Any) -> None:
    """A start waits for the next version, whichever of the current one's values is lost."""
    tensors, values = write(rig.folder, "biases"), rig.client.namespace("models")
    for pick in min, max:
        name, policy = rig.publish(tensors)
        values.delete(pick(values.list(f".weights/{name}@")))
        doubled = {key: 2 * it for key, it in tensors.items()}
        threading.Timer(4, policy.publish, [doubled], {"step": 1}).start()
        assert rig.start(name, **options).model.norm.weight.equal(doubled["model.norm.weight"].bfloat16())


def fp8_in_vllm(rig: Rig) -> None:
    """Online quantization gives a layer memory only once it has all its weights."""
    tensors, fp8 = write(rig.folder, "biases"), "vllm.model_executor.layers.quantization.online.fp8"
    with (
        patch(f"{fp8}.init_fp8_linear_kernel"),
        patch(f"{fp8}.ops.scaled_fp8_quant", lambda weight, scale: ((weight / scale).to(torch.float8_e4m3fn), scale)),
    ):
        rig.check_each(tensors, quantization="fp8")
        lost(rig, quantization="fp8")


def set_ups_in_vllm(rig: Rig) -> None:
    from quarry_store._weights.live.vllm_rank import Rank

    name, _ = rig.publish(write(rig.folder, "experts"))
    for cause, parallel in [
        ("EPLB", {"enable_eplb": True}),
        ("share experts", {"data_parallel_size": 2, "data_parallel_external_lb": True}),
    ]:
        config = configure_vllm(rig.folder, f"quarry://models/{name}")
        vars(config.parallel_config).update(parallel)
        with pytest.raises(ConfigurationError, match=cause):
            Rank(config, config.model_config)


def fp8_in_sglang(rig: Rig) -> None:
    tensors = write(rig.folder, "biases")
    rig.load(tensors)
    with (
        patch("sglang.srt.layers.quantization.fp8._is_cpu", new=False),
        patch("sglang.srt.layers.quantization.fp8.input_to_float8", lambda it: (it.to(torch.float8_e4m3fn), it.max())),
        pytest.raises(ConfigurationError, match=r"cannot update .* once Fp8LinearMethod has processed it"),
    ):
        rig.load(tensors, quantization="fp8")


def fp8_experts_in_sglang(rig: Rig) -> None:
    """With scales for blocks, the parameters keep their loaders."""
    tensors, file = write(rig.folder, "experts"), rig.folder / "config.json"
    fp8 = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}
    file.write_text(json.dumps(json.loads(file.read_text()) | {"quantization_config": fp8}))
    for name in [it for it in tensors if it.endswith("_proj.weight")]:
        tensors[f"{name}_scale_inv"] = torch.rand([it // 128 for it in tensors[name].shape])
        tensors[name] = tensors[name].to(torch.float8_e4m3fn)
    with patch("sglang.srt.layers.quantization.fp8._is_cpu", new=False):
        rig.check_each(tensors)


def main(engine: str, *cases: str) -> None:
    with quarry_store.up(memory="512MiB") as cluster, cluster.connect(timeout=60) as client:
        os.environ.update(QUARRY_CLUSTER=str(cluster.file), VLLM_PLUGINS="quarry")
        client.create_namespace("models", memory=True, quota_bytes=400 << 20)
        for case in cases:
            with tempfile.TemporaryDirectory() as folder:
                rig = Rig(client, {"vllm": load_in_vllm, "sglang": load_in_sglang}[engine], Path(folder))
                if case in FAMILIES:
                    rig.check_each(write(rig.folder, case))
                else:
                    globals()[case](rig)
            print("passed", case, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
