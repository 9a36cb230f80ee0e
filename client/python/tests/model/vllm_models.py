"""Small models of the families whose caches differ from plain attention. Each uses SmolLM2's tokenizer."""

import json
import shutil
from pathlib import Path

_WIDTH = 128


def write_sliding_window(original: Path, folder: Path) -> None:
    """SmolLM2's weights, with a window of 128 tokens in every second layer."""
    shutil.copytree(original, folder)
    config = json.loads((folder / "config.json").read_text())
    layers = ["sliding_attention", "full_attention"] * (config["num_hidden_layers"] // 2)
    (folder / "config.json").write_text(json.dumps(config | {"sliding_window": 128, "layer_types": layers}))


def write_recurrent(original: Path, folder: Path) -> None:
    """A random LFM2, whose convolutions keep recurrent state."""
    layers = ["conv", "full_attention"] * 2
    _write_random(original, folder, "lfm2", layer_types=layers, conv_dim=_WIDTH, block_dim=_WIDTH)


def write_even_heads(original: Path, folder: Path) -> None:
    """A random Llama. Two ranks cannot divide SmolLM2's three KV heads."""
    _write_random(original, folder, "llama")


def write_tied(original: Path, folder: Path) -> None:
    """A random Llama with a tied head, whose files still have a copy of it."""
    from safetensors.torch import load_file, save_file

    _write_random(original, folder, "llama", tie_word_embeddings=True)
    tensors = {name: it.clone() for name, it in load_file(folder / "model.safetensors").items()}
    head = {"lm_head.weight": tensors["model.embed_tokens.weight"].clone()}
    save_file(tensors | head, folder / "model.safetensors", {"format": "pt"})


def write_experts(original: Path, folder: Path) -> None:
    """A random mixture of experts."""
    _write_random(original, folder, "qwen3_moe", num_experts=4, num_experts_per_tok=2, moe_intermediate_size=_WIDTH)


def write_gptq(original: Path, folder: Path, seed: int) -> None:
    """A Llama whose projections are random 4-bit weights with random scales. It runs only in 16 bits."""
    write_even_heads(original, folder)
    quantize_by_gptq(folder, seed)


def quantize_by_gptq(folder: Path, seed: int) -> None:
    """Replaces a model's projections by random quantized ones."""
    import torch
    from safetensors.torch import load_file, save_file

    group = 32
    gptq = {"quant_method": "gptq", "bits": 4, "group_size": group, "desc_act": False, "sym": True}
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"quantization_config": gptq}))
    tensors = load_file(folder / "model.safetensors")
    torch.manual_seed(seed)
    for module in [it.removesuffix(".weight") for it in tensors if it.endswith("_proj.weight")]:
        outputs, inputs = tensors.pop(f"{module}.weight").shape
        tensors[f"{module}.qweight"] = torch.randint(-(2**31), 2**31, (inputs // 8, outputs), dtype=torch.int32)
        tensors[f"{module}.qzeros"] = torch.full((inputs // group, outputs // 8), 0x77777777, dtype=torch.int32)
        tensors[f"{module}.scales"] = torch.rand(inputs // group, outputs).half() / 16
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def _write_random(original: Path, folder: Path, model_type: str, **settings: object) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    shutil.copytree(original, folder, ignore=shutil.ignore_patterns("*.safetensors", "config.json"))
    config = AutoConfig.for_model(
        model_type,
        vocab_size=json.loads((original / "config.json").read_text())["vocab_size"],
        hidden_size=_WIDTH,
        intermediate_size=2 * _WIDTH,
        num_hidden_layers=4,
        num_attention_heads=2,
        num_key_value_heads=2,
        # With the usual small weights, the answer would hardly depend on the cache.
        initializer_range=0.2,
        **settings,
    )
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
