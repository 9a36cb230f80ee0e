"""Presents buffers, numpy arrays and torch tensors as contiguous bytes, without importing either library."""

import re
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

from .._native import RawMemory
from ..errors import InvalidArgumentError


class _Buffer(Protocol):
    def __buffer__(self, flags: int, /) -> memoryview: ...


class _Array(Protocol):
    def __dlpack_device__(self) -> Any: ...


Data: TypeAlias = _Buffer | _Array
"""A bytes-like object, a numpy array or a torch tensor."""


class Target(NamedTuple):
    """The memory that a get writes."""

    view: memoryview
    copy_back: Callable[[int], None] | None = None
    """Copies a value of the given length to the caller's object, if `view` is temporary."""


def memory_at(address: int, size: int, owner: object) -> memoryview:
    """Returns a writable view of host memory that `owner` keeps alive. A wrong address crashes the process."""
    return memoryview(RawMemory(address, size, owner))


def source(data: Data) -> memoryview:
    """Returns the bytes of `data` in C order. Only strided data and device tensors are copied."""
    if _is_tensor(data):
        return _tensor_view(data if is_plain(data) else _host_copy(data))
    view = _view(data)
    return view if view.c_contiguous else memoryview(view.tobytes())


def sources(items: Sequence[Data]) -> list[memoryview]:
    """Returns the `source` of each item."""
    return plain_views(items) or [source(data) for data in items]


def plain_views(items: Sequence[Any]) -> list[memoryview] | None:
    """Returns views of `items` if all are non-empty, contiguous buffers of data. This is the fast path of batches."""
    try:
        views = [memoryview(item) for item in items]
    except (TypeError, ValueError):
        return None
    for view in views:
        # The format code "O" stands for pointers to Python objects.
        if not (view.c_contiguous and view.nbytes) or "O" in view.format:
            return None
    return views


def shared(data: Data) -> memoryview:
    """Returns a view of the memory of `data` itself."""
    if not _is_tensor(data):
        return _view(data)
    if not is_plain(data):
        raise InvalidArgumentError("the tensor must be contiguous and in host memory")
    return _tensor_view(data)


def target(data: Data) -> Target:
    """Returns the memory through which a get fills `data`."""
    result = _staged(data) if _is_tensor(data) and not is_plain(data) else Target(shared(data))
    # The fabric cannot read into empty memory.
    return result if result.view.nbytes else Target(memoryview(bytearray(1)), _check_empty)


def _check_empty(length: int) -> None:
    if length:
        raise InvalidArgumentError("the buffer is empty, but the value is not")


def _view(data: Any) -> memoryview:
    try:
        view = memoryview(data)
    except TypeError:
        raise TypeError(f"expected bytes, an array or a tensor, not {type(data).__name__}") from None
    except ValueError:
        if not hasattr(data, "dtype"):
            raise
        # The buffer protocol has no code for some numpy types, such as datetime64 and bfloat16.
        return memoryview(data.view(f"V{data.itemsize}"))
    # A format encloses the names of fields in colons.
    if "O" in view.format and "O" in re.sub(":.*?:", "", view.format):
        raise TypeError("an array of Python objects holds pointers, not data")
    return view


def _is_tensor(data: object) -> bool:
    # If the program has not imported torch, it has no tensors. Nothing is an instance of the empty tuple.
    return isinstance(data, getattr(sys.modules.get("torch"), "Tensor", ()))


def is_plain(tensor: Any) -> bool:
    """Whether the tensor's elements are in host memory, in order."""
    is_dense = tensor.layout == sys.modules["torch"].strided and not (tensor.is_quantized or tensor.is_nested)
    if not is_dense or (tensor.numel() and not tensor.data_ptr()):
        raise TypeError("expected a dense tensor with its own memory, not a sparse, quantized, meta or distributed one")
    return bool(tensor.is_cpu) and is_in_order(tensor)


def is_in_order(tensor: Any) -> bool:
    """Whether the memory of a dense tensor equals its elements in C order."""
    return bool(tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg())


def _tensor_view(tensor: Any) -> memoryview:
    return memory_at(tensor.data_ptr(), tensor.nbytes, tensor.detach())


def _host_copy(tensor: Any) -> Any:
    from . import device

    host = device.temporary(tensor.shape, tensor.dtype, tensor.device)
    device.copy([(host, tensor.detach())])
    return host


def _staged(tensor: Any) -> Target:
    """Returns temporary host memory for a tensor that a get cannot write directly."""
    from . import device

    host = device.temporary(tensor.shape, tensor.dtype, tensor.device)
    view = _tensor_view(host)

    def copy_back(length: int) -> None:
        # The whole tensor is overwritten, so the bytes after a shorter value must first get their old contents.
        if length < len(view):
            view[length:] = source(tensor)[length:]
        device.copy([(tensor.detach(), host)])

    return Target(view, copy_back)
