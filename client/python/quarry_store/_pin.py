"""Pins: read-only views of values that stay in the cluster's memory.

Each function with a parameter `self` defines one method, as a generator of native calls. The classes at the end get
their methods from these, through `blocking` or `awaitable`.
"""

from collections.abc import Iterable
from typing import Self

from . import _native
from ._core.batches import Items, Key, checked, key_list, read_into, single, split
from ._core.buffers import Data
from ._core.calls import Steps, awaitable, blocking, step
from ._native import Value


class _Base:
    def __init__(self, native: _native.Pin) -> None:
        self._native = native

    def __contains__(self, key: Key) -> bool:
        return self.size(key) is not None

    def size(self, key: Key) -> int | None:
        """Returns the length of the pinned value, or `None` if the pin has none for `key`."""
        return self._native.size(key)

    def release(self) -> None:
        """Ends the pin without waiting. Values that were read stay valid."""
        self._native.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.release()


def get(self: _Base, key: Key, *, timeout: float | None = None) -> Steps[Value | None]:
    """Reads a pinned value, like `Namespace.get`."""
    return single(key, (yield from step(self._native.get([key], timeout))))


def get_many(self: _Base, keys: Iterable[Key], *, timeout: float | None = None) -> Steps[list[Value | None]]:
    """Reads pinned values, like `Namespace.get_many`."""
    keys = key_list(keys)
    return checked(keys, (yield from step(self._native.get(keys, timeout))))


def get_into(self: _Base, key: Key, buffer: Data, *, timeout: float | None = None) -> Steps[int | None]:
    """Reads a pinned value into `buffer`, like `Namespace.get_into`."""
    return single(key, (yield from read_into([buffer], lambda views: self._native.get_into([key], views, timeout))))


def get_into_many(self: _Base, items: Items, *, timeout: float | None = None) -> Steps[list[int | None]]:
    """Reads pinned values into their buffers, like `Namespace.get_into_many`."""
    keys, buffers = split(items)
    return checked(keys, (yield from read_into(buffers, lambda views: self._native.get_into(keys, views, timeout))))


class Pin(_Base):
    """A read-only view of values as they were when pinned. It renews itself until it is released or collected.

    `Namespace.pin` returns one, and a `with` block releases it. `key in pin` tells whether it has a value; any other
    key reads as missing. If a renewal comes too late, reads raise `PinExpiredError`.
    """

    get = blocking(get)
    get_many = blocking(get_many)
    get_into = blocking(get_into)
    get_into_many = blocking(get_into_many)


class AsyncPin(_Base):
    """`Pin` for asyncio."""

    get = awaitable(get)
    get_many = awaitable(get_many)
    get_into = awaitable(get_into)
    get_into_many = awaitable(get_into_many)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.release()
