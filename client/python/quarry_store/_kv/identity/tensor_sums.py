"""Finds evidence of an engine's weights in its loaded tensors, on the device where they lie.

A cryptographic hash would need a copy of the model on the host. The device instead multiplies each word of a row of
64 KiB with a fixed random number, and adds the products modulo 2^64. Two different rows get the same sum with a
probability of at most 2^-33. Only these sums go to the host, which hashes them. Integer arithmetic is exact, so all
devices get the same result.
"""

import hashlib
import json
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from ..._core.device import pieces
from .sharing import Evidence

_WORD_BYTES = 4
_ROW_WORDS = 16_384
_ROW_BYTES = _ROW_WORDS * _WORD_BYTES
# The products of a piece take twice as much, beside a KV cache that fills the device.
_PIECE_BYTES = 16 << 20


def sum_tensors(models: Sequence[torch.nn.Module]) -> Evidence:
    """Identifies one rank's part of a model and of its draft models. Their memory must be resident."""
    digest, summer = hashlib.sha256(), _Summer()
    try:
        with torch.inference_mode():
            for model in models:
                for name, tensor in _weights(model):
                    digest.update(json.dumps([name, str(tensor.dtype), tensor.shape]).encode())
                    digest.update(summer.rows(tensor))
        hidden = [name for model in models for name, layer in model.named_modules() if _hides_weights(layer)]
    except Exception as error:
        return Evidence(gap=f"Its tensors cannot be summed: {error!r}.")

    content = f"tensors:{digest.hexdigest()}"
    if hidden:
        return Evidence(content, f"The layer {hidden[0]!r} keeps its weights outside its tensors.", allows_name=True)
    return Evidence(content)


def of_all_ranks(ranks: Sequence[Evidence]) -> Evidence:
    """Combines the sums in the order of the ranks. The KV of each rank depends on the weights of all."""
    if failed := [rank for rank in ranks if not rank.content]:
        return failed[0]
    digest = hashlib.sha256(json.dumps([rank.content for rank in ranks]).encode()).hexdigest()
    gap = next((rank.gap for rank in ranks if rank.gap), "")
    return Evidence(f"tensors:{digest}", gap, allows_name=bool(gap))


def _weights(model: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """The parameters and the buffers that a checkpoint may hold, such as the scales of a quantized KV cache.

    The other buffers are scratch space or tables, which differ between servers that compute the same KV.
    """
    for name, parameter in model.named_parameters():
        yield from _inner_tensors(name, parameter)
    for prefix, layer in model.named_modules():
        for name, buffer in layer.named_buffers(recurse=False):
            if name not in layer._non_persistent_buffers_set:
                yield from _inner_tensors(f"{prefix}.{name}", buffer)


def _inner_tensors(name: str, tensor: Any) -> Iterator[tuple[str, torch.Tensor]]:
    """A subclass of tensors, such as a quantized one of TorchAO, keeps its bytes in other tensors."""
    if not hasattr(tensor, "__tensor_flatten__"):
        yield name, tensor.data
        return
    for attribute in tensor.__tensor_flatten__()[0]:
        yield from _inner_tensors(f"{name}.{attribute}", getattr(tensor, attribute))


def _hides_weights(layer: torch.nn.Module) -> bool:
    """Whether a kernel has taken the matrix of a linear layer, an embedding or a set of experts, as oneDNN's does."""
    if not (hasattr(layer, "quant_method") and hasattr(layer, "weight_loader")):
        return False
    for name, parameter in layer.named_parameters():
        if parameter.numel() and "weight" in name and "scale" not in name and "bias" not in name:
            return False
    return True


class _Summer:
    """Keeps the factors, and room for the products, on each device."""

    def __init__(self) -> None:
        factors = hashlib.shake_256(b"quarry tensor sums").digest(8 * _ROW_WORDS)
        self._factors = torch.frombuffer(bytearray(factors), dtype=torch.int64)
        self._on_device: dict[torch.device, tuple[torch.Tensor, torch.Tensor]] = {}

    def rows(self, tensor: torch.Tensor) -> bytes:
        """The sum of each row of the tensor's bytes."""
        if not tensor.numel():
            return b""
        if tensor.device not in self._on_device:
            products = torch.empty(_PIECE_BYTES // _ROW_BYTES, _ROW_WORDS, dtype=torch.int64, device=tensor.device)
            self._on_device[tensor.device] = self._factors.to(tensor.device), products
        factors, products = self._on_device[tensor.device]

        sums = []
        for piece in pieces(tensor, _PIECE_BYTES // tensor.itemsize):
            words = _as_rows(piece)
            sums.append(torch.mul(words, factors, out=products[: len(words)]).sum(dim=1))
        return bytes(torch.cat(sums).cpu().numpy())


def _as_rows(piece: torch.Tensor) -> torch.Tensor:
    """The piece as rows of words, the last of which is filled with zeros."""
    is_aligned = piece.storage_offset() * piece.element_size() % _WORD_BYTES == 0
    if piece.is_contiguous() and is_aligned and piece.nbytes % _ROW_BYTES == 0:
        data = piece.view(-1).view(torch.uint8)
    else:
        data = torch.zeros(piece.nbytes + -piece.nbytes % _ROW_BYTES, dtype=torch.uint8, device=piece.device)
        data[: piece.nbytes].view(piece.dtype).view(piece.shape).copy_(piece)
    return data.view(torch.int32).view(-1, _ROW_WORDS)
