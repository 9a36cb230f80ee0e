"""Multipart uploads: puts whose parts arrive in any order, from any process.

Each function with a parameter `self` defines one method, as a generator of native calls. The classes at the end get
their methods from these, through `blocking` or `awaitable`.
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import NamedTuple, Unpack

from .. import _native
from .._core.batches import Key, about
from .._core.buffers import Data, source
from .._core.calls import Steps, awaitable, blocking, step
from .._core.link import Handle
from .._object_stat import ObjectStat
from .options import PutOptions, Seconds, Terms


class _PartFields(NamedTuple):
    number: int
    """Its place in the object, 1 to 10,000."""
    size: int
    """Its length in bytes."""
    crc32c: int
    """The CRC-32C of its bytes."""


class Part(_PartFields):
    """A recorded part of a multipart upload.

    `attempt` tells it from other bytes with the same CRC-32C. It is no item of the tuple, but a pickle keeps it. A part
    without it stands for any attempt with that CRC.
    """

    attempt: int | None = None
    """Identifies the `Multipart.put_part` that stored it."""


def _part(number: int, size: int, crc32c: int, attempt: int | None) -> Part:
    part = Part(number, size, crc32c)
    part.attempt = attempt
    return part


class MultipartStat(NamedTuple):
    """An open multipart upload. `Objects.multipart(key, version)` continues it."""

    key: str
    """The key of the future object."""
    version: str
    """Tells it from other uploads of the key."""
    began: datetime
    """When it began, in UTC."""
    parts: int
    """The number of recorded parts."""
    size: int
    """The bytes of those parts."""
    expires_in: float
    """The seconds until it expires, unless another part begins or ends."""


def begin(objects: Handle[_native.Objects], key: Key, options: PutOptions) -> Steps[tuple[str, str]]:
    with about(key):
        return (yield from step(_native.Multipart.begin(objects._native.with_options(Terms(**options)), key)))


def list_multiparts(
    self: Handle[_native.Objects], prefix: Key = "", *, timeout: float | None = None
) -> Steps[list[MultipartStat]]:
    """Returns the open multipart uploads whose keys start with `prefix`, by key and version."""
    native = self._native.with_options(Terms(timeout=timeout))
    uploads: list[MultipartStat] = []
    while True:
        after = (uploads[-1].key, uploads[-1].version) if uploads else None
        entries, more = yield from step(_native.Multipart.list(native, prefix, after))
        for key, version, began, parts, size, expires_in in entries:
            uploads.append(MultipartStat(key, version, datetime.fromtimestamp(began, UTC), parts, size, expires_in))
        if not more:
            return uploads


class _Base:
    def __init__(self, objects: Handle[_native.Objects], key: Key, version: str) -> None:
        self._objects = objects
        self.key: Key = key
        """The key of the future object."""
        self.version: str = version
        """Tells it from other uploads of the key."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.key!r}, version={self.version!r}>"

    def _with(self, **options: Unpack[PutOptions]) -> _native.Multipart:
        return _native.Multipart(self._objects._native.with_options(Terms(**options)), self.key, self.version)


def put_part(self: _Base, number: int, data: Data, *, timeout: float | None = None) -> Steps[Part]:
    """Stores bytes, an array or a tensor of any size as part `number`, 1 to 10,000. It replaces an earlier one."""
    with about(self.key):
        return _part(*(yield from step(self._with(timeout=timeout).put_part(number, source(data)))))


def parts(self: _Base, *, timeout: float | None = None) -> Steps[list[Part]]:
    """Returns the recorded parts, by number."""
    with about(self.key):
        return [_part(*fields) for fields in (yield from step(self._with(timeout=timeout).parts()))]


def complete(
    self: _Base, parts: Iterable[Part], *, wait_for_origin: bool | Seconds | None = None, timeout: float | None = None
) -> Steps[ObjectStat]:
    """Publishes these parts in the order of their numbers, and frees all others. It can be repeated.

    A part that is missing or was replaced by other bytes raises `InvalidArgumentError`, and the upload stays open.
    """
    ordered = sorted(parts, key=lambda part: part.number)
    chosen = [(part.number, part.crc32c, getattr(part, "attempt", None)) for part in ordered]
    with about(self.key):
        native = self._with(wait_for_origin=wait_for_origin, timeout=timeout)
        return ObjectStat(**(yield from step(native.complete(chosen))))


def abort(self: _Base, *, timeout: float | None = None) -> Steps[bool]:
    """Ends the upload and frees its parts. Returns whether it was open."""
    with about(self.key):
        return (yield from step(self._with(timeout=timeout).abort()))


class Multipart(_Base):
    """The upload of `Objects.begin_multipart`. It can be pickled.

    Once it has ended, its calls raise `ObjectNotFoundError`.
    """

    put_part = blocking(put_part)
    parts = blocking(parts)
    complete = blocking(complete)
    abort = blocking(abort)


class AsyncMultipart(_Base):
    """`Multipart` for asyncio."""

    put_part = awaitable(put_part)
    parts = awaitable(parts)
    complete = awaitable(complete)
    abort = awaitable(abort)
