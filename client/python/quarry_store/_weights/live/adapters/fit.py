"""Finds what vLLM would pass over in an adapter. No I/O.

vLLM checks only the last part of a module's name. It skips a tensor for which it has no layer, pads one that is too
small with zeros, and takes the rank for its scaling from the configuration.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from ..fit import ADAPTER_CONFIG, UnfitError
from .hooks import linear, parse_fine_tuned_lora_name, vocab_parallel_embedding

_BASE_WEIGHT = ".base_layer.weight"
_COMPARED_ROWS = 1024
_PARTNERS = {"lora_A.weight": "lora_B.weight", "lora_embedding_A": "lora_embedding_B"}
# Subclasses may arrange their weights in other ways.
_PLAIN_LINEAR = (
    *(linear.ColumnParallelLinear, linear.MergedColumnParallelLinear, linear.QKVParallelLinear),
    *(linear.ReplicatedLinear, linear.RowParallelLinear),
)


def read_config(files: Mapping[str, bytes], names: Iterable[str]) -> dict[str, Any]:
    """Returns PEFT's configuration, or raises if the version with these files and tensors is no LoRA adapter."""
    if ADAPTER_CONFIG not in files:
        raise UnfitError(f"it is not an adapter, because it has no {ADAPTER_CONFIG}: publish it with adapter=True")
    try:
        config = dict(json.loads(files[ADAPTER_CONFIG]))
    except (TypeError, ValueError) as error:
        raise UnfitError(f"its {ADAPTER_CONFIG} is no JSON object: {error}") from None
    if (method := config.get("peft_type", "LORA")) != "LORA":
        raise UnfitError(f"vLLM serves only LoRA adapters, but this is {method}: publish the merged model")
    _check_names(set(names))
    return config


def unused_tensors(manager: Any, lora: Any, tensors: Mapping[str, Any]) -> list[str]:
    """The tensors for which this worker has no layer. Raises if another does not fit its layer.

    `manager` is vLLM's `LoRAModelManager`, and `lora` the `LoRAModel` that it has not yet packed.
    """
    used = set(lora.modules_to_save)
    for name, module in manager.modules.items():
        for weights, shape in _weights_for(manager, lora, name, module):
            used.add(weights.module_name)
            if shape is not None:
                _check_shape(weights, *shape)

    mapper = getattr(manager.model, "hf_to_vllm_mapper", None)
    mapper = mapper and mapper.get_rename_mapper()

    def is_used(name: str) -> bool:
        is_base = name.endswith(_BASE_WEIGHT)
        try:
            module, _ = parse_fine_tuned_lora_name(name.replace(_BASE_WEIGHT, ".lora_A.weight"), mapper)
        except ValueError:
            return False
        if is_base and module in manager.modules:
            _check_embedding(name, tensors[name], manager.model.get_submodule(module))
            return True
        return module in used and not is_base

    return [name for name in tensors if not is_used(name)]


def unused_error(names: Iterable[str]) -> UnfitError:
    first, *others = sorted(names)
    if ".embed_tokens." in first or ".lm_head." in first:
        remedy = "add --enable-lora-embedding-modules"
    else:
        remedy = "check the base model and --lora-target-modules"
    # The list of servers has room for only 200 bytes.
    first = first.removeprefix("base_model.model.")
    return UnfitError(f"vLLM would ignore {first} (tensors without a layer: {len(others) + 1}): {remedy}")


def _check_names(names: set[str]) -> None:
    for pair in _PARTNERS.items():
        for own, other in pair, pair[::-1]:
            for name in sorted(it for it in names if it.endswith(own)):
                if (partner := name.removesuffix(own) + other) not in names:
                    raise UnfitError(f"it has {name}, but lacks {partner}")


def _weights_for(manager: Any, lora: Any, name: str, module: Any) -> Iterator[tuple[Any, tuple[int, int] | None]]:
    """The adapter's weights that one layer takes, each with the layer's inputs and outputs if those are known."""
    inputs, outputs = _sizes(name, module)
    parts = [manager._get_lora_layer_weights(lora, it) for it in manager.packed_modules.get(name, ())]
    if any(parts):
        is_known = len(parts) == len(outputs)
        yield from ((it, (inputs, outputs[index]) if is_known else None) for index, it in enumerate(parts) if it)
        return
    if whole := manager._get_lora_layer_weights(lora, name):
        yield whole, (inputs, sum(outputs)) if outputs else None
        # PEFT's name for the gate and up projections of fused experts.
        if name.endswith(".experts") and (gate_up := manager._get_lora_layer_weights(lora, f"{name}.base_layer")):
            yield gate_up, None


def _sizes(name: str, module: Any) -> tuple[int, list[int]]:
    """A layer's inputs, and the outputs of each of its parts, over all ranks. It has no parts if they are unknown."""
    base = getattr(module, "base_layer", None)
    if name.rpartition(".")[2] == "lm_head" and hasattr(module, "hidden_size"):
        return module.hidden_size, [module.vocab_size]
    if isinstance(base, vocab_parallel_embedding.VocabParallelEmbedding):
        return base.org_vocab_size, [base.embedding_dim]
    if base is None or type(base) not in _PLAIN_LINEAR:
        return 0, []
    if type(base) is linear.QKVParallelLinear:
        queries, *others = base.output_sizes
        return base.input_size, [queries, *(it // base.num_kv_head_replicas for it in others)]
    if type(base) is linear.MergedColumnParallelLinear:
        return base.input_size, base.output_sizes[: len(base.shard_ids)]
    return base.input_size, [base.output_size]


def _check_embedding(name: str, tensor: Any, module: Any) -> None:
    """PEFT saves the base's embedding and head beside their adapter. vLLM keeps its own, so they must be equal."""
    layer = getattr(module, "base_layer", module)
    if isinstance(layer, vocab_parallel_embedding.VocabParallelEmbedding):
        own = tensor[layer.shard_indices.org_vocab_start_index : layer.shard_indices.org_vocab_end_index]
        pairs = zip(own.split(_COMPARED_ROWS), layer.weight[: len(own)].split(_COMPARED_ROWS), strict=True)
        if len(tensor) == layer.org_vocab_size and all(served.equal(it.to(served)) for it, served in pairs):
            return
    raise UnfitError(f"{name} differs from the served model's, which vLLM would use: publish the merged model")


def _check_shape(weights: Any, inputs: int, outputs: int) -> None:
    found = tuple(weights.lora_a.shape), tuple(weights.lora_b.shape)
    expected = (weights.rank, inputs), (outputs, weights.rank)
    if found != expected:
        raise UnfitError(
            f"A and B of {weights.module_name} are {found[0]} and {found[1]}, "
            f"but the served model and the adapter's rank need {expected[0]} and {expected[1]}"
        )
