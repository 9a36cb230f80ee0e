"""Tiny Transformers models in wrappers and placements. Each rank compares their publish with `save_pretrained`."""

import copy
import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import transformers
from peft import IA3Config, LoraConfig, PromptTuningConfig, get_peft_model
from safetensors.torch import load_file
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import FullyShardedDataParallel, StateDictType, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.nn.parallel import DistributedDataParallel
from transformers.distributed import DistributedConfig

from quarry_store import InvalidArgumentError, Weights

Tensors = dict[str, torch.Tensor]

_TEXT = {
    **{"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "pad_token_id": 0},
    **{"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 16},
}
_EXPERTS = _TEXT | {"num_experts_per_tok": 2, "moe_intermediate_size": 24}
_VISION = {"hidden_size": 32, "intermediate_size": 48}
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "untied": ("llama", _TEXT),
    "tied": ("qwen3", _TEXT | {"tie_word_embeddings": True}),
    "renamed experts": ("mixtral", _TEXT | {"num_local_experts": 4}),
    "experts": ("qwen3_moe", _EXPERTS | {"num_experts": 4}),
    "float32 router": ("glm4_moe", _EXPERTS | {"n_routed_experts": 4, "first_k_dense_replace": 1}),
    "interleaved experts": ("llama4_text", _TEXT | {"num_local_experts": 4, "intermediate_size_mlp": 48}),
    "multimodal": (
        "llava",
        {"text_config": _TEXT, "vision_config": _VISION | {"num_hidden_layers": 1, "num_attention_heads": 2}},
    ),
    "multimodal experts": (
        "qwen3_vl_moe",
        {
            "text_config": _EXPERTS | {"num_experts": 4},
            "vision_config": _VISION
            | {"depth": 1, "num_heads": 2, "out_hidden_size": 32, "deepstack_visual_indexes": [0]},
        },
    ),
}


class Policy(torch.nn.Module):
    """A wrapper such as trainers write."""

    def __init__(self, model: Any, *, has_value_head: bool = False) -> None:
        super().__init__()
        self.actor = model
        self.value_head = torch.nn.Linear(32, 1) if has_value_head else None


def auto_class(family: str) -> Any:
    is_multimodal = "vision_config" in FAMILIES[family][1]
    return transformers.AutoModelForImageTextToText if is_multimodal else transformers.AutoModelForCausalLM


def build(family: str, **settings: Any) -> Any:
    """No two tensors are equal, also of norms and biases."""
    torch.manual_seed(0)
    kind, sizes = FAMILIES[family]
    model = auto_class(family).from_config(transformers.AutoConfig.for_model(kind, **copy.deepcopy(sizes) | settings))
    for tensor in model.state_dict().values():
        tensor.normal_()
    return model


@contextmanager
def folder_of(model: Any) -> Iterator[str]:
    """Each rank saves the model for itself."""
    with TemporaryDirectory() as folder:
        with patch.object(type(model), "should_save_on_this_rank", return_value=True):
            model.save_pretrained(folder)
        yield folder


def saved(model: Any) -> Tensors:
    with folder_of(model) as folder:
        return {name: it.clone() for name, it in load_file(Path(folder, "model.safetensors")).items()}


def published(policy: Weights) -> Tensors:
    with policy.wait(timeout=10) as version:
        tensors = {name: torch.empty(it.shape, dtype=it.dtype) for name, it in version.tensors.items()}
        version.read_into(tensors)
    return tensors


def published_files(policy: Weights) -> dict[str, Any]:
    with policy.wait(timeout=10) as version:
        return {name: json.loads(it) for name, it in version.files().items()}


def saved_files(model: Any) -> dict[str, Any]:
    with folder_of(model) as folder:
        return {it.name: json.loads(it.read_text()) for it in Path(folder).glob("*config.json")}


def _layers(model: Any) -> list[tuple[str, Any]]:
    return [(name, it) for name, it in model.named_modules() if type(it).__name__.endswith("DecoderLayer")]


def each_layer(wrap: Callable[[Any], Any], model: Any) -> Any:
    for name, layer in _layers(model):
        model.set_submodule(name, wrap(layer))
    return model


def fsdp2(model: Any, *, is_hybrid: bool = False) -> Any:
    shape, names = ((2, dist.get_world_size() // 2), ("a", "b")) if is_hybrid else ((dist.get_world_size(),), None)
    shard = partial(fully_shard, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=names))
    return shard(each_layer(shard, model))


def fsdp1(model: Any, kind: StateDictType = StateDictType.FULL_STATE_DICT) -> Any:
    layers = ModuleWrapPolicy({type(it) for _, it in _layers(model)})
    model = FullyShardedDataParallel(
        model, auto_wrap_policy=layers, device_id=torch.device("cpu"), use_orig_params=True
    )
    FullyShardedDataParallel.set_state_dict_type(model, kind)
    return model


def lora(model: Any, **settings: Any) -> Any:
    settings = {"target_modules": ["q_proj", "o_proj"], "init_lora_weights": False} | settings
    model = get_peft_model(model, LoraConfig(r=4, lora_alpha=12, **settings))
    for name, tensor in model.named_parameters():
        if "modules_to_save" in name:
            tensor.detach().normal_()
    return model


def lora_of_experts(model: Any) -> Any:
    fused = sorted({".".join(name.split(".")[-2:]) for name, it in model.named_parameters() if it.dim() == 3})
    return lora(model, target_parameters=[it for it in fused if "experts" in it] or None)


def _merged_in_place(model: Any) -> Any:
    model.merge_adapter()
    return model


def _same(model: Any) -> Any:
    return model


class Setup(NamedTuple):
    place: Callable[[Any], Any] = _same
    adapt: Callable[[Any], Any] | None = None
    parallel: dict[str, int] | None = None
    """The sizes with which Transformers distributes the model."""
    refusal: str | None = None
    read_refusal: str | None = None


# The wrapper is the same with every backend, and this one imports no compiler.
compiled = partial(torch.compile, backend="eager")
_DORA = partial(lora, use_dora=True)
SETUPS = {
    "plain": Setup(),
    "DDP": Setup(DistributedDataParallel),
    "compiled": Setup(compiled),
    "compiled DDP": Setup(lambda it: compiled(DistributedDataParallel(it))),
    "compiled layers": Setup(partial(each_layer, compiled)),
    "checkpointed layers": Setup(partial(each_layer, checkpoint_wrapper)),
    "FSDP2": Setup(fsdp2),
    "HSDP": Setup(partial(fsdp2, is_hybrid=True)),
    "FSDP1": Setup(fsdp1, read_refusal="FSDP1"),
    "FSDP1 with sharded state": Setup(partial(fsdp1, kind=StateDictType.SHARDED_STATE_DICT), refusal="FULL_STATE"),
    "tensor parallel": Setup(parallel={"tp_size": 2}),
    "tensor parallel FSDP2": Setup(parallel={"tp_size": 2, "fsdp_size": 2}),
    "own wrapper": Setup(Policy),
    "own wrapper in FSDP2": Setup(lambda it: fsdp2(Policy(it))),
    "value head": Setup(partial(Policy, has_value_head=True), refusal="value_head.*submodule 'actor'"),
    "LoRA": Setup(adapt=lora),
    "LoRA in DDP": Setup(DistributedDataParallel, lora),
    "LoRA in FSDP1": Setup(fsdp1, lora, read_refusal="FSDP1"),
    "LoRA in FSDP2": Setup(fsdp2, lora),
    "LoRA, tensor parallel": Setup(adapt=lora, parallel={"tp_size": 2}),
    "LoRA of experts in FSDP2": Setup(fsdp2, lora_of_experts),
    "LoRA of embeddings in FSDP2": Setup(fsdp2, partial(lora, target_modules=["embed_tokens", "lm_head"])),
    "LoRA with a trained head": Setup(adapt=partial(lora, modules_to_save=["lm_head"])),
    "LoRA's base model": Setup(lambda it: it.get_base_model(), lora),
    "DoRA": Setup(adapt=_DORA, refusal="DoRA.*merge_adapter"),
    "DoRA after merge_adapter": Setup(_merged_in_place, _DORA),
    "IA3": Setup(
        lambda it: get_peft_model(it, IA3Config(target_modules=["q_proj"], feedforward_modules=[])),
        refusal="ia3.*merge_adapter",
    ),
    "prompt tuning": Setup(
        lambda it: get_peft_model(it, PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)),
        refusal="prompt_encoder",
    ),
}


def distributed(model: Any, family: str, setup: Setup) -> Any:
    """Loads the model again. Its adapters get the elements that they have in `model`."""
    with folder_of(build(family)) as folder:
        loaded = auto_class(family).from_pretrained(folder, distributed_config=DistributedConfig(**setup.parallel))
    assert any(hasattr(it, "placements") for it in loaded.parameters())
    if setup.adapt is not None:
        loaded, whole = setup.adapt(loaded), model.state_dict()
        for name, tensor in loaded.state_dict().items():
            if "lora_" in name:
                is_divided = hasattr(tensor, "placements")
                own = whole[name]
                tensor.copy_(
                    dist.tensor.distribute_tensor(own, tensor.device_mesh, tensor.placements) if is_divided else own
                )
    return loaded


def own_elements(model: Any) -> list[torch.Tensor]:
    return [(it.to_local() if hasattr(it, "to_local") else it).detach() for it in model.parameters()]


def check(policy: Weights, family: str, name: str) -> None:
    """The publish equals the checkpoint and changes no tensor, and `read_into` restores the model. Or they refuse."""
    transformers.logging.disable_progress_bar()
    setup = SETUPS[name]
    model = (setup.adapt or _same)(build(family))
    plain = copy.deepcopy(model).merge_and_unload() if setup.adapt else copy.deepcopy(model)
    expected = saved(plain)
    if setup.parallel:
        # That model is loaded, which gives each part of its configuration a type.
        with folder_of(plain) as folder:
            plain = auto_class(family).from_pretrained(folder)
    files = saved_files(plain)
    model = setup.place(distributed(model, family, setup) if setup.parallel else model)
    if refusal := "is tied to" if (family, name) == ("tied", "LoRA of embeddings in FSDP2") else setup.refusal:
        with pytest.raises(InvalidArgumentError, match=refusal):
            policy.publish(model, step=0)
        return

    before = [it.clone() for it in own_elements(model)]
    policy.publish(model, step=0)
    torch.testing.assert_close(published(policy), expected, **({} if setup.adapt else {"rtol": 0, "atol": 0}))
    assert published_files(policy) == files, (published_files(policy), files)
    torch.testing.assert_close(own_elements(model), before, rtol=0, atol=0)

    with policy.wait() as version:
        if refusal := setup.read_refusal or (setup.adapt and setup.place is not _merged_in_place and "LoRA adapter"):
            with pytest.raises(InvalidArgumentError, match=refusal):
                version.read_into(model)
        elif setup.adapt is None:
            for tensor in own_elements(model):
                tensor.zero_()
            version.read_into(model)
    torch.testing.assert_close(own_elements(model), before, rtol=0, atol=0)


def check_export(policy: Weights, export: list[str], folder: Path) -> None:
    """The command `export` writes `folder`, which loads with the type, the settings and the logits of the model."""
    model, tokens = build("tied").eval(), torch.arange(1, 9).unsqueeze(0)
    model.generation_config.max_new_tokens = 7
    with folder_of(model) as own:
        expected = auto_class("tied").from_pretrained(own, dtype=torch.bfloat16)
    policy.publish(fsdp2(model), step=0, dtype=torch.bfloat16)
    if dist.get_rank() == 0:
        subprocess.run(export, check=True, timeout=60)
        loaded = auto_class("tied").from_pretrained(folder)
        assert (loaded.dtype, loaded.generation_config.max_new_tokens) == (torch.bfloat16, 7)
        # With a cache, Transformers asks nothing of CUDA, whose stand-ins would not survive that.
        assert torch.equal(loaded(tokens, use_cache=True).logits, expected(tokens, use_cache=True).logits)


def check_cast(policy: Weights, family: str, dtype: torch.dtype) -> None:
    """`dtype` gives the types with which Transformers would load the checkpoint."""
    model = build(family)
    with folder_of(model) as folder:
        loaded = auto_class(family).from_pretrained(folder, dtype=dtype)
        expected, files = saved(loaded), saved_files(loaded)
    config = model.config.to_dict()
    policy.publish(fsdp2(model), step=0, dtype=dtype)
    torch.testing.assert_close(published(policy), expected, rtol=0, atol=0)
    assert published_files(policy) == files, (published_files(policy), files)
    assert model.config.to_dict() == config
