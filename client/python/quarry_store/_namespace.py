"""The operations on values.

Each function with a parameter `self` defines one method, as a generator of native calls. The classes at the end get
their methods from these, through `blocking` or `awaitable`. `single` and `checked` raise the errors among the results.
"""

from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from . import _native
from ._core.batches import Items, Key, checked, key_list, read_into, single, split
from ._core.buffers import Data, source, sources
from ._core.calls import Steps, awaitable, blocking, run, step
from ._core.link import Handle, Link
from ._native import Call, Value
from ._objects.options import ttl_seconds
from ._pin import AsyncPin, Pin


@dataclass(frozen=True)
class Stat:
    """The metadata of a value."""

    size: int
    """Its length in bytes."""
    version: str
    """The version that its put returned, for `if_version`."""
    crc32c: int
    """The CRC-32C of its bytes."""
    state: Literal["present", "loading", "waiting", "lost"]
    """A present or loading value can be read. The holders of a waiting one are unreachable, and a lost one has none."""
    resident: list[int]
    """The data nodes that have a copy in memory."""
    journaled: list[int]
    """The data nodes that have a copy on disk."""
    ttl: float | None
    """The seconds until the value is removed, if it was put with a TTL."""


class _Base(Handle[_native.Namespace]):
    def __init__(self, native: _native.Namespace, link: Link) -> None:
        super().__init__(native, link)
        self.name: str = native.name
        """The namespace's name."""
        self.durable: bool = native.durable
        """Whether its values are on disk. Otherwise they may be evicted."""
        self.copies: int = native.copies
        """The number of copies that a value has by default."""

    def _reopen(self, client: _native.Client) -> _native.Namespace:
        return client.namespace(self.name, None).wait()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}, durable={self.durable}, copies={self.copies}>"

    def _pin(self, keys: Key | Iterable[Key], ttl: float | timedelta, timeout: float | None) -> Call[_native.Pin]:
        if isinstance(ttl, timedelta):
            ttl = ttl.total_seconds()
        return self._native.pin([keys] if isinstance(keys, str | bytes) else list(keys), ttl, timeout)


def put(
    self: _Base,
    key: Key,
    data: Data,
    *,
    replace: bool = False,
    if_version: str | None = None,
    copies: int | None = None,
    ttl: float | timedelta | None = None,
    bulk: bool = False,
    timeout: float | None = None,
) -> Steps[str]:
    """Stores the bytes of `data` and returns their version.

    An existing key raises `AlreadyExistsError`, unless `replace` is set. `if_version` replaces only that version, and
    otherwise raises `ConflictError`. A put that finds no space raises `NoSpaceError`. After `IndeterminateError`, the
    key has either the old value or the new one.

    A value must be smaller than 64 MiB, and than a sixteenth of a data node's region. Store larger data in `Objects`.

    Durable namespaces also take `copies` (1 to 3), `ttl` (remove the value after this many seconds) and `bulk` (keep
    no copy in memory).
    """
    terms = {"replace": replace, "if_version": if_version, "copies": copies, "ttl": ttl_seconds(ttl), "bulk": bulk}
    return single(key, (yield from step(self._native.put([key], [source(data)], terms, timeout))))


def put_many(
    self: _Base,
    items: Items,
    *,
    replace: bool = False,
    copies: int | None = None,
    ttl: float | timedelta | None = None,
    bulk: bool = False,
    timeout: float | None = None,
) -> Steps[list[str]]:
    """Stores a mapping or pairs of key and data, like `put`. Items fail independently, with `BatchError`."""
    keys, values = split(items)
    terms = {"replace": replace, "if_version": None, "copies": copies, "ttl": ttl_seconds(ttl), "bulk": bulk}
    return checked(keys, (yield from step(self._native.put(keys, sources(values), terms, timeout))))


def get(self: _Base, key: Key, *, fresh: bool | None = None, timeout: float | None = None) -> Steps[Value | None]:
    """Returns the value, or `None` if the key does not exist.

    A `fresh` get sees every earlier write. Any other is faster, but may miss another client's replace or delete for
    5 seconds. By default, a get is fresh.

    A value whose copies are all damaged raises `IntegrityError`, and a durable one without a copy `LostError`.
    """
    return single(key, (yield from step(self._native.get([key], fresh, timeout))))


def get_many(
    self: _Base, keys: Iterable[Key], *, fresh: bool | None = None, timeout: float | None = None
) -> Steps[list[Value | None]]:
    """Returns the result of `get` for each key. Items fail independently, with `BatchError`."""
    keys = key_list(keys)
    return checked(keys, (yield from step(self._native.get(keys, fresh, timeout))))


def get_into(
    self: _Base, key: Key, buffer: Data, *, fresh: bool | None = None, timeout: float | None = None
) -> Steps[int | None]:
    """Reads the value into the start of `buffer`. Returns its length, or `None` if the key does not exist.

    Unless a length is returned, the buffer may hold unverified bytes. It is never written after the call has ended.
    """
    lengths = yield from read_into([buffer], lambda views: self._native.get_into([key], views, fresh, timeout))
    return single(key, lengths)


def get_into_many(
    self: _Base, items: Items, *, fresh: bool | None = None, timeout: float | None = None
) -> Steps[list[int | None]]:
    """Runs `get_into` for a mapping or pairs of key and buffer. Items fail independently, with `BatchError`."""
    keys, buffers = split(items)
    lengths = yield from read_into(buffers, lambda views: self._native.get_into(keys, views, fresh, timeout))
    return checked(keys, lengths)


def exists(self: _Base, key: Key, *, timeout: float | None = None) -> Steps[bool]:
    """Returns whether the key exists now."""
    return single(key, (yield from step(self._native.exists(key, timeout))))


def stat(self: _Base, key: Key, *, timeout: float | None = None) -> Steps[Stat | None]:
    """Returns the value's metadata, or `None` if the key does not exist."""
    fields = single(key, (yield from step(self._native.stat([key], timeout))))
    return Stat(**fields) if fields else None


def stat_many(self: _Base, keys: Iterable[Key], *, timeout: float | None = None) -> Steps[list[Stat | None]]:
    """Returns the result of `stat` for each key. Items fail independently, with `BatchError`."""
    keys = key_list(keys)
    results = yield from step(self._native.stat(keys, timeout))
    return checked(keys, [Stat(**result) if isinstance(result, dict) else result for result in results])


def delete(self: _Base, key: Key, *, if_version: str | None = None, timeout: float | None = None) -> Steps[bool]:
    """Deletes the key and returns whether it existed. A version other than `if_version` raises `ConflictError`."""
    return single(key, (yield from step(self._native.delete(key, if_version, timeout))))


def delete_many(self: _Base, keys: Iterable[Key], *, timeout: float | None = None) -> Steps[list[bool]]:
    """Returns the result of `delete` for each key. Items fail independently, with `BatchError`."""
    keys = key_list(keys)
    return checked(keys, (yield from step(self._native.delete_many(keys, timeout))))


class Namespace(_Base):
    """A namespace of values, from `Client.namespace`. Threads may share it. Timeouts are in seconds."""

    put = blocking(put)
    put_many = blocking(put_many)
    get = blocking(get)
    get_many = blocking(get_many)
    get_into = blocking(get_into)
    get_into_many = blocking(get_into_many)
    exists = blocking(exists)
    stat = blocking(stat)
    stat_many = blocking(stat_many)
    delete = blocking(delete)
    delete_many = blocking(delete_many)

    def pin(self, keys: Key | Iterable[Key], *, ttl: float | timedelta = 30.0, timeout: float | None = None) -> Pin:
        """Keeps the current values readable despite eviction, replaces and deletes.

        If this process dies, the pin ends within `ttl` seconds, at most 600.
        """
        return Pin(self._pin(keys, ttl, timeout).wait())

    def list(self, prefix: Key = "", *, timeout: float | None = None) -> Iterator[str]:
        """Yields the keys that start with `prefix`, in byte order. `timeout` applies to each batch of 4,096 keys.

        Bytes that are not UTF-8 appear as surrogate escapes, as in `os.listdir`. All calls accept such keys.
        """
        after = None
        while True:
            keys, after = self._native.list(prefix, after, timeout).wait()
            yield from map(_text, keys)
            if after is None:
                return


class AsyncNamespace(_Base):
    """`Namespace` for asyncio."""

    put = awaitable(put)
    put_many = awaitable(put_many)
    get = awaitable(get)
    get_many = awaitable(get_many)
    get_into = awaitable(get_into)
    get_into_many = awaitable(get_into_many)
    exists = awaitable(exists)
    stat = awaitable(stat)
    stat_many = awaitable(stat_many)
    delete = awaitable(delete)
    delete_many = awaitable(delete_many)

    async def pin(
        self, keys: Key | Iterable[Key], *, ttl: float | timedelta = 30.0, timeout: float | None = None
    ) -> AsyncPin:
        """See `Namespace.pin`."""
        return AsyncPin(await run(self._pin(keys, ttl, timeout)))

    async def list(self, prefix: Key = "", *, timeout: float | None = None) -> AsyncIterator[str]:
        """See `Namespace.list`."""
        after: bytes | None = None
        while True:
            keys, after = await run(self._native.list(prefix, after, timeout))
            for key in keys:
                yield _text(key)
            if after is None:
                return


def _text(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")
