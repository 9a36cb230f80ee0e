"""How the adapters identify the tensors that an engine has loaded."""

import random

import pytest
import torch

from quarry_store._kv.identity.sharing import Evidence
from quarry_store._kv.identity.tensor_sums import of_all_ranks, sum_tensors

ROW_BYTES = 65_536


def module(**tensors: torch.Tensor) -> torch.nn.Module:
    return torch.nn.ParameterDict({name: torch.nn.Parameter(it, requires_grad=False) for name, it in tensors.items()})


def total(tensor: torch.Tensor) -> str:
    evidence = sum_tensors([module(weight=tensor)])
    assert not evidence.gap
    return evidence.content


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quarry_store._kv.identity.tensor_sums._PIECE_BYTES", 2 * ROW_BYTES)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn, torch.float32, torch.uint8])
@pytest.mark.parametrize("shape", [(), (3,), (8, ROW_BYTES // 2), (2, 3, 50_001)])
def test_one_bit_anywhere_changes_the_sum(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    draw, tensor = random.Random(0), torch.zeros(shape, dtype=dtype)
    data = tensor.view(-1).view(torch.uint8)
    seen = {total(tensor)}
    offsets = {0, len(data) - 1, *draw.choices(range(len(data)), k=6)}
    for offset in offsets:
        data[offset] ^= 1 << draw.randrange(8)
        seen.add(total(tensor))
    assert len(seen) == 1 + len(offsets)


def test_changes_that_a_plain_sum_would_miss_are_seen() -> None:
    tensor = torch.arange(8 * ROW_BYTES // 4, dtype=torch.float32).view(8, -1)
    variants = [tensor, -tensor, tensor.flip(0), tensor.flip(1), tensor.view(16, -1), tensor.view(torch.int32)]
    assert len(set(map(total, variants))) == len(variants)


def test_the_place_in_memory_makes_no_difference() -> None:
    tensor = torch.arange(6 * ROW_BYTES).to(torch.uint8).view(6, -1)
    unaligned = torch.cat([tensor[0, :1], tensor.view(-1)])[1:].view(6, -1)
    assert total(tensor) == total(tensor.t().contiguous().t()) == total(unaligned)


def test_the_buffers_of_a_checkpoint_count_but_scratch_space_does_not() -> None:
    def with_buffers(scale: float, scratch: float) -> Evidence:
        layer = torch.nn.Module()
        layer.register_buffer("scale", torch.tensor(scale))
        layer.register_buffer("scratch", torch.tensor(scratch), persistent=False)
        return sum_tensors([layer])

    assert with_buffers(1, 1) == with_buffers(1, 2) != with_buffers(2, 1)


def test_a_layer_whose_kernel_has_taken_its_weights_is_a_gap_of_all_ranks() -> None:
    whole, emptied = module(weight=torch.ones(2)), module(weight=torch.empty(0), weight_scale=torch.ones(1))
    for layer in (whole, emptied):
        layer.quant_method = layer.weight_loader = object()
    assert not of_all_ranks([sum_tensors([whole])] * 2).gap
    evidence = of_all_ranks([sum_tensors([whole]), sum_tensors([emptied])])
    assert evidence.allows_name
    assert "outside its tensors" in evidence.gap


def test_no_name_stands_in_for_a_rank_whose_sum_fails() -> None:
    evidence = of_all_ranks([sum_tensors([module(weight=torch.ones(2, device=it))]) for it in ("cpu", "meta")])
    assert (evidence.content, evidence.allows_name) == ("", False)
