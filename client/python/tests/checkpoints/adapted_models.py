"""Tiny models with PEFT adapters. Each rank compares the publish of the adapter with PEFT's `save_pretrained`."""

import json
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
import torch
import transformers
from peft import IA3Config, LoraConfig, PromptTuningConfig, get_peft_model
from safetensors.torch import load_file
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel

from quarry_store import InvalidArgumentError, Weights
from wrapped_models import (
    Policy,
    Setup,
    Tensors,
    build,
    compiled,
    distributed,
    each_layer,
    fsdp1,
    fsdp2,
    lora,
    lora_of_experts,
    own_elements,
    published,
    published_files,
)

EXACT = {"rtol": 0, "atol": 0}


def _second_of_two(model: Any) -> Any:
    model = lora(model)
    model.add_adapter("second", LoraConfig(r=2, target_modules=["q_proj", "v_proj"], init_lora_weights=False))
    model.set_adapter("second")
    return model


def _added_in_place(model: Any) -> Any:
    model.add_adapter(LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=False))
    return model


def _ia3(model: Any) -> Any:
    return get_peft_model(model, IA3Config(target_modules=["q_proj"], feedforward_modules=[], init_ia3_weights=False))


def _prompt(model: Any) -> Any:
    sizes = {"num_layers": 2, "token_dim": 32, "num_attention_heads": 2}
    return get_peft_model(model, PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2, **sizes))


_HEAD = partial(lora, modules_to_save=["lm_head"])
SETUPS = {
    "LoRA": Setup(adapt=partial(lora, task_type="CAUSAL_LM", rank_pattern={"q_proj": 2, "o_proj": 3})),
    "DoRA in compiled DDP": Setup(lambda it: compiled(DistributedDataParallel(it)), partial(lora, use_dora=True)),
    "LoRA in compiled layers": Setup(partial(each_layer, compiled), lora),
    "LoRA in checkpointed layers": Setup(partial(each_layer, checkpoint_wrapper), lora),
    "LoRA in FSDP1": Setup(fsdp1, _HEAD, read_refusal="FSDP1"),
    "LoRA with a trained head in FSDP2": Setup(fsdp2, _HEAD),
    "LoRA of experts in FSDP2": Setup(fsdp2, lora_of_experts),
    "LoRA of embeddings in FSDP2": Setup(fsdp2, partial(lora, target_modules=["embed_tokens", "lm_head"])),
    "LoRA in an own wrapper in FSDP2": Setup(lambda it: fsdp2(Policy(it)), lora),
    "LoRA, tensor parallel": Setup(adapt=lora, parallel={"tp_size": 2}),
    "LoRA with a value head": Setup(partial(Policy, has_value_head=True), lora, refusal="value_head.*'actor'"),
    "the second of two": Setup(adapt=_second_of_two),
    "Transformers' add_adapter": Setup(adapt=_added_in_place),
    "IA3": Setup(adapt=_ia3),
    "prompt tuning": Setup(adapt=_prompt, read_refusal="set_peft_model_state_dict"),
}


def _saved(model: Any) -> tuple[Tensors, dict[str, Any]]:
    """The active adapter. Each rank saves it for itself."""
    name = "second" if "second" in model.peft_config else "default"
    with TemporaryDirectory() as root:
        with patch.object(transformers.PreTrainedModel, "should_save_on_this_rank", return_value=True):
            model.save_pretrained(root)
        folder = Path(root, name.removeprefix("default"))
        tensors = {key: it.clone() for key, it in load_file(folder / "adapter_model.safetensors").items()}
        config = json.loads((folder / "adapter_config.json").read_text())
    # PEFT writes a set in any order.
    sets = [key for key, it in vars(model.peft_config[name]).items() if isinstance(it, set)]
    return tensors, config | {key: sorted(config[key]) for key in sets}


def check(policy: Weights, family: str, name: str) -> None:
    """The publish equals PEFT's files and changes no tensor, and `read_into` restores the adapter. Or they refuse."""
    transformers.logging.disable_progress_bar()
    setup = SETUPS[name]
    assert setup.adapt is not None
    model = setup.adapt(build(family))
    tensors, config = _saved(model)
    model = setup.place(distributed(model, family, setup) if setup.parallel else model)
    if setup.refusal:
        with pytest.raises(InvalidArgumentError, match=setup.refusal):
            policy.publish(model, step=0, adapter=True)
        return

    before = [it.clone() for it in own_elements(model)]
    policy.publish_async(model, step=0, adapter=True, dtype=torch.bfloat16).result(60)
    torch.testing.assert_close(published(policy), {name: it.bfloat16() for name, it in tensors.items()}, **EXACT)
    policy.publish(model, step=1, adapter=True)
    torch.testing.assert_close(published(policy), tensors, **EXACT)
    files = published_files(policy)
    if setup.parallel:
        # That model was loaded from a temporary folder.
        files["adapter_config.json"]["base_model_name_or_path"] = None
    assert files == {"adapter_config.json": config}, (files, config)

    with policy.wait() as version:
        if setup.read_refusal:
            with pytest.raises(InvalidArgumentError, match=setup.read_refusal):
                version.read_into(model)
        else:
            for parameter, elements in zip(model.parameters(), own_elements(model), strict=True):
                if parameter.requires_grad:
                    elements.zero_()
            version.read_into(model)
    torch.testing.assert_close(own_elements(model), before, **EXACT)


def publish_136_kib(policy: Weights) -> None:
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 4, "head_dim": 64}
    policy.publish(fsdp2(lora(build("untied", **sizes), target_modules="all-linear")), step=0, adapter=True)


def check_refusals(intruder: Weights, adapter: Weights, whole: Weights) -> None:
    """`intruder` names the same model as `adapter`, but belongs to another client."""
    model, two = lora(build("untied")), _second_of_two(build("untied"))
    two.base_model.set_adapter(["default", "second"])
    first = adapter.publish(model, step=0, adapter=True)
    whole.publish(model, step=0)

    wrong = {
        "has no PEFT adapter.*leave adapter=True out": build("untied"),
        "a state dict has no configuration.*pass the PEFT model": model.state_dict(),
        "are all active.*set_adapter": two,
        "'pissa' has changed the base model": lora(build("untied"), init_lora_weights="pissa"),
    }
    for refusal, offered in wrong.items():
        with pytest.raises(InvalidArgumentError, match=refusal):
            intruder.publish(offered, step=1, adapter=True)
    with model.disable_adapter(), pytest.raises(InvalidArgumentError, match="no active adapter"):
        intruder.publish(model, step=1, adapter=True)
    with pytest.raises(InvalidArgumentError, match=r"is an adapter.*pass adapter=True"):
        intruder.publish(model, step=1)
    with pytest.raises(InvalidArgumentError, match=r"is a whole model.*a name of its own"):
        whole.publish(model, step=1, adapter=True)
    assert adapter.versions() == [first]

    merged = lora(build("untied"))
    merged.merge_adapter()
    readers = {
        r"only version .* has .*o_proj": lora(build("untied"), target_modules=["q_proj"]),
        "lora_alpha is 12 in version .* but 8": get_peft_model(
            build("untied"), LoraConfig(r=4, lora_alpha=8, target_modules=["q_proj", "o_proj"])
        ),
        "is an adapter, but this LlamaForCausalLM has none": build("untied"),
        "unmerge_adapter": merged,
    }
    with adapter.wait() as version:
        for refusal, reader in readers.items():
            with pytest.raises(InvalidArgumentError, match=refusal):
                version.read_into(reader)

    # An adapter with other layers needs no force.
    two.set_adapter("second")
    assert adapter.publish(two, step=1, adapter=True).step == 1
