"""The check of a first version, on a model with the engines' layouts. `tests/model` runs their own loaders."""

from typing import Any

import pytest
import torch
from torch import nn

from quarry_store._weights.live.coverage import Coverage


def module(**parameters: torch.Tensor) -> Any:
    result = nn.Module()
    for name, tensor in parameters.items():
        result.register_parameter(name, nn.Parameter(tensor, requires_grad=False))
    return result


def model_and_parts(dtype: torch.dtype) -> tuple[Any, dict[str, torch.Tensor]]:
    """Also returns the memory that each tensor of a checkpoint fills. The rest is padding."""
    model = module(norm=torch.ones(16), k_scale=torch.tensor(1.0))
    model.qkv = module(weight=torch.zeros(40, 16, dtype=dtype))
    model.qkv.output_partition_sizes, model.qkv.padding_size, model.qkv.weight.output_dim = [16, 8, 8, 8], 8, 0
    model.experts = module(
        w13_weight=torch.zeros(2, 32, 16, dtype=dtype), w2_weight=torch.zeros(2, 16, 16, dtype=dtype)
    )
    parts = dict(zip(["q", "k", "v"], model.qkv.weight[:32].split([16, 8, 8]), strict=True)) | {"norm": model.norm}
    for expert, (up, down) in enumerate(zip(model.experts.w13_weight, model.experts.w2_weight, strict=True)):
        parts |= {
            f"experts.{expert}.{name}": it for name, it in [("w1", up[:12]), ("w3", up[16:28]), ("w2", down[:, :12])]
        }
    return model, parts


def load(model: Any, parts: dict[str, torch.Tensor], *reported: str) -> None:
    with Coverage(model, dict(model.named_parameters()), parts, computes_scales=lambda _: False) as coverage:
        for part in parts.values():
            part.copy_(torch.full(part.shape, 2))
        coverage.check(reported)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.int32], ids=str)
def test_a_first_version_without_any_one_tensor_is_refused(dtype: torch.dtype) -> None:
    model, parts = model_and_parts(dtype)
    load(model, parts)
    assert {value for it in model.parameters() for value in it.float().unique().tolist()} == {0, 1, 2}
    for name in parts:
        with pytest.raises(ValueError, match="lacks 1 of the model's weights"):
            load(model, {key: it for key, it in parts.items() if key != name}, "qkv.weight", "experts.w13_weight")


def test_what_the_architecture_omits_may_be_absent_and_keeps_its_default() -> None:
    model, parts = model_and_parts(torch.float32)
    model.is_kv_shared_layer = True
    load(model, {name: it for name, it in parts.items() if name not in ("k", "v", "norm")}, "norm")
    assert model.norm.equal(torch.ones(16))
