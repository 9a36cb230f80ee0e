"""Tensors of every form, and exact comparisons."""

import torch

Tensors = dict[str, torch.Tensor]


def noise(seed: int, *shape: int, device: str, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator(device).manual_seed(seed), device=device, dtype=dtype)


def state(seed: int, device: str) -> Tensors:
    """The matrix is large enough for the local path, and no size is a multiple of a page."""
    return {
        "matrix": noise(seed, 1031, 521, device=device),
        "bfloat16": noise(seed + 1, 3, 5, 7, device=device, dtype=torch.bfloat16),
        "transposed": noise(seed + 2, 40, 9, device=device).T,
        "gaps": noise(seed + 3, 20, 30, device=device)[1::2, ::3],
        "integers": torch.arange(seed, seed + 11, device=device),
        "flags": noise(seed + 4, 13, device=device) > 0,
        "scalar": noise(seed + 5, device=device),
        "empty": torch.empty(0, 4, device=device),
        "on the host": noise(seed + 6, 17, device="cpu"),
    }


def large(seed: int, device: str, dtype: torch.dtype = torch.bfloat16) -> torch.Tensor:
    """On a GPU it has 600 MiB in bfloat16, and so spans several pieces of a transfer."""
    return noise(seed, 38_403 if device == "cuda" else 131, 8191, device=device, dtype=dtype)


def cast(tensors: Tensors, dtype: torch.dtype) -> Tensors:
    return {name: it.to(dtype) if it.is_floating_point() else it for name, it in tensors.items()}


def zeros(tensors: Tensors) -> Tensors:
    return {name: torch.zeros(it.shape, dtype=it.dtype, device=it.device) for name, it in tensors.items()}


def strided_zeros(tensors: Tensors) -> Tensors:
    """Each has a gap after every element."""
    return {name: it.new_zeros((*it.shape, 2))[..., 0] for name, it in tensors.items()}


def overwrite(tensors: Tensors) -> None:
    for tensor in tensors.values():
        tensor.zero_()


def bytes_of(tensor: torch.Tensor) -> bytes:
    # A copy between devices can lose a lazy negation.
    dense = torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor.resolve_neg())
    return dense.reshape(-1).view(torch.uint8).numpy().tobytes()


def assert_equal(found: Tensors, expected: Tensors) -> None:
    assert {name: it.dtype for name, it in found.items()} == {name: it.dtype for name, it in expected.items()}
    differing = [name for name, it in found.items() if not torch.equal(it, expected[name].to(it.device))]
    assert not differing, f"these tensors differ: {differing}"
