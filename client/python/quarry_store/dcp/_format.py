"""The stored form of a tensor: the zip archive of `torch.save`, which holds the elements uncompressed."""

import functools
import io
import mmap
from typing import Any, NamedTuple

import torch

from .._core.buffers import is_in_order

PIECE_BYTES = 8 << 20
"""The most that is copied at once from or to a strided tensor or a device."""
EDGE_BYTES = 8 << 10
"""All but the elements of an ordinary tensor's archive lies within this many bytes of its ends."""
ELEMENTS_ATTRIBUTE = "quarry_elements"
"""The attribute of torch's `_StorageInfo` that holds the fields of `Elements`. Torch's readers ignore it."""


class Elements(NamedTuple):
    """Where a tensor's elements lie in its archive, in C order."""

    offset: int
    dtype: Any
    shape: tuple[int, ...]


def is_dense(tensor: Any) -> bool:
    """Whether type, shape and elements describe the tensor completely."""
    is_special = tensor.layout != torch.strided or tensor.is_quantized or tensor.is_nested or tensor.is_meta
    return type(tensor) is torch.Tensor and not is_special


def is_plain(tensor: Any) -> bool:
    """Whether the tensor's memory equals its stored elements."""
    return is_dense(tensor) and tensor.is_cpu and is_in_order(tensor)


class _Edges:
    """A file that keeps what `torch.save` writes before and after it seeks over the elements."""

    def __init__(self) -> None:
        self.parts = [bytearray()]

    def write(self, data: memoryview) -> int:
        self.parts[-1] += data
        return len(data)

    def seek(self, offset: int, whence: int) -> None:
        self.parts.append(bytearray())

    def flush(self) -> None:
        pass


@functools.lru_cache(maxsize=1024)
def edges(dtype: Any, shape: tuple[int, ...]) -> tuple[bytes, bytes]:
    """Returns the bytes that precede and follow the elements of a tensor that is not empty."""
    # This memory is never touched. `torch.empty` would fill it in deterministic mode.
    storage = torch.UntypedStorage(torch.Size(shape).numel() * dtype.itemsize, device="cpu")
    file = _Edges()
    with torch.serialization.skip_data():
        torch.save(torch.empty(0, dtype=dtype, device="cpu").set_(storage, 0, shape), file)
    head, tail = file.parts
    return bytes(head), bytes(tail)


def find_elements(head: memoryview, tail: memoryview, length: int) -> Elements | None:
    """Locates the elements from both ends of an archive. Returns `None` if only `load` can decode it."""
    # The untouched middle of the mapping takes no memory.
    with mmap.mmap(-1, length) as file:
        file[: len(head)] = head
        file[-len(tail) :] = tail
        try:
            tensor = torch.load(file, map_location="meta", weights_only=True)
            offset = tensor.untyped_storage()._checkpoint_offset
        except Exception:
            # A damaged archive fails again in `load`, which reports it.
            return None
    is_ordinary = type(tensor) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_quantized
    if not is_ordinary or not is_in_order(tensor) or offset > len(head):
        return None
    return Elements(offset + tensor.storage_offset() * tensor.itemsize, tensor.dtype, tuple(tensor.shape))


def load(archive: bytes) -> Any:
    return torch.load(io.BytesIO(archive), map_location="cpu", weights_only=True)
