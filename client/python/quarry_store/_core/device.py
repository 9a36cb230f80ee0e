"""Moves tensors between host and device, for values, checkpoints and weights (decision 0111). It imports torch.

Every copy runs on the caller's thread and current stream, so it follows the kernels that compute its source, and it has
ended when `copy` returns. The device does the casts, in pieces.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch

from .buffers import is_in_order

_PIECE_BYTES = 64 << 20
"""The most that a cast takes of the device's memory at once, for each of its two types."""
_CACHED_BYTES_MAX = 64 << 20


def on_host(shape: Iterable[int], dtype: Any, device: Any = None) -> Any:
    """A new tensor in host memory, for repeated copies to or from `device`."""
    # An engine may have set another default device, or inference mode.
    with torch.inference_mode(False):
        is_pinned = device is not None and device.type == "cuda"
        return torch.empty(tuple(shape), dtype=dtype, device="cpu", pin_memory=is_pinned)


def temporary(shape: Sequence[int], dtype: Any, device: Any) -> Any:
    """Like `on_host`, for one call. Torch never frees pinned memory, so only tensors up to a value's size get it."""
    return on_host(shape, dtype, device if math.prod(shape) * dtype.itemsize <= _CACHED_BYTES_MAX else None)


def copy(pairs: Iterable[tuple[Any, Any]]) -> None:
    """Copies the second tensor of each pair to the first, which has its shape. One of them is in host memory."""
    with torch.inference_mode():
        for target, source in pairs:
            _copy(target, source)


def _copy(target: Any, source: Any) -> None:
    device = source.device if target.is_cpu else target.device
    if device.type == "cpu" or (target.dtype == source.dtype and is_in_order(target) and is_in_order(source)):
        target.copy_(source)
        return

    # Torch would convert the whole tensor at once, and on the CPU. Between devices, it can lose a lazy negation.
    elements_max = _PIECE_BYTES // max(target.itemsize, source.itemsize)
    for to, part in zip(pieces(target, elements_max), pieces(source, elements_max), strict=True):
        to.copy_(part.resolve_neg().to(to.dtype if to.is_cpu else device))


def pieces(tensor: Any, elements_max: int) -> Iterator[Any]:
    """Yields views whose elements, in order, are those of `tensor`. Tensors of one shape are cut alike."""
    if tensor.numel() <= elements_max:
        yield tensor
    elif rows := elements_max // tensor[0].numel():
        yield from tensor.split(rows)
    else:
        for row in tensor:
            yield from pieces(row, elements_max)
