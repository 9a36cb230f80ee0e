"""The operations on objects.

Each function with a parameter `self` defines one method, as a generator of native calls. The classes at the end get
their methods from these, through `blocking` or `awaitable`. `Terms` holds the options of one call, and `about` adds the
key to its errors.
"""

import io
import mmap
import operator
import os
import re
import warnings
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from stat import S_ISREG
from typing import Literal, Protocol, TypeVar, Unpack

from .. import _native
from .._core.batches import Items, Key, about, checked, key_list, split
from .._core.buffers import Data, source
from .._core.calls import Blocking, Steps, awaitable, blocking, complete, complete_async, run, step
from .._core.link import Handle, Link
from .._core.settings import Location
from .._native import PAGE_BYTES
from .._object_stat import ObjectStat
from ..errors import AlreadyExistsError, ConflictError, InvalidArgumentError, ObjectNotFoundError, RefusedError
from .multipart import AsyncMultipart, Multipart, begin, list_multiparts
from .options import UPLOAD_TIMEOUT, ObjectsOptions, PutOptions, Spec, Terms
from .reader import AsyncObjectReader, ObjectReader, Opened
from .writer import AsyncObjectWriter, ObjectWriter, Put

T = TypeVar("T")

_OVERWRITES_PER_READ = 32
"""How often a read starts over after its object was replaced. One last try then raises `ConflictError`."""


class _Readable(Protocol):
    def read(self, size: int, /) -> bytes | None: ...


class _File(Protocol):
    def fileno(self) -> int: ...


def create_objects(
    client: _native.Client, name: str, options: ObjectsOptions, exist_ok: bool, timeout: float | None
) -> Steps[_native.Objects]:
    named = list(options)
    # The error for an invalid name should be about the name, not about the origin that is derived from it.
    options.setdefault("origin", f"folder://{name}" if re.fullmatch(r"[\w.-]{1,64}", name, re.ASCII) else "folder://_")
    spec = Spec(name, is_origin_default="origin" not in named, **options)
    try:
        return (yield from step(client.create_objects(spec, timeout)))
    except AlreadyExistsError:
        if not exist_ok:
            raise
    existing = yield from step(client.objects(name, timeout))
    existing.check_settings(spec, named)
    return existing


class _Base(Handle[_native.Objects]):
    def __init__(self, native: _native.Objects, link: Link) -> None:
        super().__init__(native, link)
        self.name: str = native.name
        """The namespace's name."""
        self.origin: str | None = native.origin
        """The URL of the store to which it uploads, if it has one."""
        self.copies: int = native.copies
        """The number of copies that an object has by default."""
        self.overwrite: bool = native.overwrite
        """Whether a put could replace an object when this handle was opened."""

    def _reopen(self, client: _native.Client) -> _native.Objects:
        return client.objects(self.name, None).wait()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}, origin={self.origin!r}, copies={self.copies}>"

    def _with(self, **options: Unpack[PutOptions]) -> _native.Objects:
        return self._native.with_options(Terms(**options))

    def _reading(self, timeout: float | None, read_once: bool) -> _native.Objects:
        if timeout is None and not read_once:
            return self._native
        return self._native.with_options(Terms(timeout=timeout, read_once=read_once))

    def _create(self, key: Key, options: PutOptions) -> Steps[Put]:
        with about(key):
            return Put((yield from step(self._with(**options).create(key))), key)

    def _find(self, key: Key, timeout: float | None, read_once: bool, to_read: bool) -> Steps[Opened | None]:
        """`to_read` means that the caller reads at once, so that the reads of a small object may rely on the open."""
        with about(key):
            native = yield from step(self._reading(timeout, read_once).open(key, to_read))
        return Opened(native, key) if native else None

    def _fetch(self, key: Key, timeout: float | None, read_once: bool = False) -> Steps[bytes | Opened | None]:
        """Like `_find`, but returns the bytes of a small object."""
        with about(key):
            found = yield from step(self._reading(timeout, read_once).fetch(key))
        return Opened(found, key) if isinstance(found, _native.Reader) else found

    def _read(self, key: Key, timeout: float | None, read: Callable[[Opened], Steps[T]]) -> Steps[T | None]:
        """Opens and reads an object. Starts over if it changes meanwhile."""
        for _ in range(_OVERWRITES_PER_READ if self.overwrite else 1):
            with suppress(ConflictError):
                opened = yield from self._find(key, timeout, read_once=False, to_read=True)
                return (yield from read(opened)) if opened else None
        opened = yield from self._find(key, timeout, read_once=False, to_read=True)
        return (yield from read(opened)) if opened else None

    def _open(self, key: Key, timeout: float | None, read_once: bool = False) -> Steps[Opened]:
        if opened := (yield from self._find(key, timeout, read_once, to_read=False)):
            return opened
        raise not_found(key)


def not_found(key: Key) -> ObjectNotFoundError:
    error = ObjectNotFoundError("there is no such object")
    error.key = key
    return error


def put(self: _Base, key: Key, data: Data | _Readable, **options: Unpack[PutOptions]) -> Steps[ObjectStat]:
    """Stores bytes, an array, a tensor or the rest of a binary file.

    An existing key raises `AlreadyExistsError`, unless the namespace has the option `overwrite`. A put that finds no
    space raises `NoSpaceError`. After an `UploadError` of `wait_for_origin`, the cluster still has the object.

    Options, whose defaults are the namespace's:
        copies: 1 to 3.
        upload: "auto", "manual" (after `persist`) or "never".
        ttl: frees the object's pages after this many seconds. It waits only for an upload that is due.
        content_type: its media type in the origin.
        metadata: names and values in ASCII, which are also stored in the origin.
        after: makes it a marker, which is uploaded after these objects: each an `ObjectStat` or `(key, version)`.
        wait_for_origin: returns only after the upload. `True` waits an hour, a number that many seconds.
        expected_length: roughly the bytes of a file or of `create`, so that the put reserves capacity and waits for it.
        timeout: seconds for each step of the transfer.
        if_absent: refuses an existing key, even with `overwrite`. It raises `UnavailableError` if the origin is down.
        if_version: replaces only this version, and otherwise raises `ConflictError`.
    """
    if not hasattr(data, "read") or isinstance(data, mmap.mmap):
        with about(key):
            return ObjectStat(**(yield from step(self._with(**options).put(key, source(data)))))
    if isinstance(data, io.TextIOBase):
        raise TypeError('expected a binary file: open it with mode "rb"')
    writer = yield from self._create(key, options)
    try:
        while (chunk := (yield Blocking(lambda: data.read(PAGE_BYTES)))) != b"":
            if chunk is None:
                raise BlockingIOError("the file has no data yet: a put needs a blocking file")
            yield from writer.write(chunk)
        return (yield from writer.finish())
    finally:
        writer.end("aborted")


def put_file(
    self: _Base,
    key: Key,
    file: int | _File | Location,
    offset: int = 0,
    length: int | None = None,
    **options: Unpack[PutOptions],
) -> Steps[ObjectStat]:
    """Like `put`, for `length` bytes of a regular file or memfd, by default all after `offset`.

    `file` is a path, a descriptor or a file object, whose position stays as it is. The bytes never enter Python.
    """
    with about(key), ExitStack() as cleanup:
        descriptor = _descriptor(file, cleanup)
        status = os.fstat(descriptor)
        if not S_ISREG(status.st_mode):
            raise InvalidArgumentError("put_file needs a regular file or memfd: use put for a stream")
        size = status.st_size
        start = operator.index(offset)
        end = size if length is None else start + operator.index(length)
        if not 0 <= start <= end <= size:
            raise InvalidArgumentError(f"the file has {size} bytes, found offset {offset} and length {length}")
        return ObjectStat(**(yield from step(self._with(**options).put_file(key, descriptor, start, end))))


def _descriptor(file: int | _File | Location, cleanup: ExitStack) -> int:
    if isinstance(file, int):
        return file
    if isinstance(file, str | os.PathLike):
        # A blocking open of a pipe would wait for its writer.
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
        cleanup.callback(os.close, descriptor)
        return descriptor
    if not hasattr(file, "fileno"):
        raise TypeError(f"expected a path, a descriptor or a file, not {type(file).__name__}")
    if flush := getattr(file, "flush", None):
        flush()
    return file.fileno()


def get(
    self: _Base, key: Key, start: int = 0, end: int | None = None, *, timeout: float | None = None
) -> Steps[bytes | None]:
    """Returns the object's bytes from `start` up to `end` or its own end, or `None` if the key does not exist.

    As in a slice, the byte at `end` is left out. A negative or reversed range raises `InvalidArgumentError`.
    """
    if end is None and operator.index(start) == 0:
        with suppress(ConflictError):
            found = yield from self._fetch(key, timeout)
            return (yield from found.read(range(found.stat.size))) if isinstance(found, Opened) else found
    return (yield from self._read(key, timeout, lambda opened: opened.read(opened.clip(start, end))))


def get_into(
    self: _Base, key: Key, buffer: Data, start: int = 0, end: int | None = None, *, timeout: float | None = None
) -> Steps[int | None]:
    """Like `get`, into the start of `buffer`, which must be large enough. Returns the number of bytes."""
    return (yield from self._read(key, timeout, lambda opened: opened.read_into(opened.clip(start, end), buffer)))


def stat(self: _Base, key: Key, *, timeout: float | None = None) -> Steps[ObjectStat | None]:
    """Returns the object's metadata, or `None` if neither the cluster nor the origin has the key."""
    with about(key):
        fields = yield from step(self._with(timeout=timeout).stat(key))
    return ObjectStat(**fields) if fields else None


def named_by(self: _Base, key: Key, *, timeout: float | None = None) -> Steps[list[tuple[str, str]] | None]:
    """Returns the keys and versions that a marker names, or `None` if the cluster has no such object."""
    with about(key):
        named = yield from step(self._with(timeout=timeout).named_by(key))
    return None if named is None else [*named]


def persist(self: _Base, keys: Key | Iterable[Key], timeout: float = UPLOAD_TIMEOUT) -> Steps[list[ObjectStat]]:
    """Starts the uploads that wait or have failed, and waits up to `timeout` seconds until the origin has the objects.

    Items fail independently, with `BatchError`, even for a single key. Among its errors, `UploadTimeoutError` means
    that the upload continues, and any other `UploadError` that it has failed or is ruled out.
    """
    keys = [keys] if isinstance(keys, str | bytes) else key_list(keys)
    results = yield from step(self._native.persist(keys, timeout))
    return checked(keys, [ObjectStat(**result) if isinstance(result, dict) else result for result in results])


def delete(
    self: _Base,
    key: Key,
    *,
    if_version: str | None = None,
    if_etag: str | None = None,
    include_origin_only: bool = False,
    cluster_only: bool = False,
    timeout: float | None = None,
) -> Steps[Literal["done", "pending"] | None]:
    """Deletes the object here and in the origin. Returns `None` if the key does not exist.

    After "pending" the cluster is still removing it from the origin. Until then, a put of the key must upload at once.
    If the origin refuses the delete, this raises `OriginError`, and the cluster keeps trying.
    An object that only the origin has raises `RefusedError`, unless `include_origin_only` or `cluster_only` is set.
    With `if_version`, or `if_etag` for an object without a version, any other object raises `ConflictError`.
    """
    terms = Terms(timeout=timeout, include_origin_only=include_origin_only, cluster_only=cluster_only)
    terms.if_version = if_version
    terms.if_etag = if_etag
    with about(key):
        return (yield from step(self._native.with_options(terms).delete(key)))


def put_many(self: _Base, items: Items, **options: Unpack[PutOptions]) -> Steps[list[ObjectStat]]:
    """Runs `put` for a mapping or pairs of key and data, in batches. Items fail independently, with `BatchError`."""
    keys, values = split(items)
    results = yield from step(self._with(**options).put_many(keys, list(map(source, values))))
    return checked(keys, [ObjectStat(**result) if isinstance(result, dict) else result for result in results])


def get_many(self: _Base, keys: Iterable[Key], *, timeout: float | None = None) -> Steps[list[bytes | None]]:
    """Returns the result of `get` for each key. Items fail independently, with `BatchError`."""
    keys = key_list(keys)
    return checked(keys, (yield from step(self._with(timeout=timeout).get_many(keys))))


def stat_many(self: _Base, keys: Iterable[Key], *, timeout: float | None = None) -> Steps[list[ObjectStat | None]]:
    """Returns the result of `stat` for each key. Items fail independently, with `BatchError`."""
    keys = key_list(keys)
    results = yield from step(self._with(timeout=timeout).stat_many(keys))
    return checked(keys, [ObjectStat(**result) if isinstance(result, dict) else result for result in results])


def delete_many(
    self: _Base, keys: Iterable[Key], *, include_origin_only: bool = False, timeout: float | None = None
) -> Steps[list[Literal["done", "pending"] | None]]:
    """Returns the result of `delete` for each key. Items fail independently, with `BatchError`."""
    keys = key_list(keys)
    native = self._native.with_options(Terms(timeout=timeout, include_origin_only=include_origin_only))
    return checked(keys, (yield from step(native.delete_many(keys))))


def delete_prefix(
    self: _Base,
    prefix: Key,
    *,
    include_origin_only: bool = False,
    cluster_only: bool = False,
    timeout: float | None = None,
) -> Steps[list[str]]:
    """Deletes the objects that `scan` finds, and returns their keys. Unlike `run/1/`, `run/1` covers `run/10`.

    A prefix that ends in `step-10`, as `Run.key` returns it, spares other steps such as `step-100/`, with a warning.

    Nothing is deleted if the listing fails. After that, items fail independently, with `BatchError`.
    """
    terms = Terms(timeout=timeout, include_origin_only=include_origin_only, cluster_only=cluster_only)
    keys, results, left_out, spared = yield from step(self._native.with_options(terms).delete_prefix(prefix))
    if spared:
        message = f"{spared} objects of other steps begin with {prefix!r} too, and stay: Run.delete deletes one step"
        warnings.warn(message, RuntimeWarning, stacklevel=4)
    if pending := results.count("pending"):
        message = f"the cluster is still removing {pending} objects below {prefix!r} from the origin"
        warnings.warn(message, RuntimeWarning, stacklevel=4)
    refused = [RefusedError(f"the origin's object is left out: {why}") for _, why in left_out]
    checked([*keys, *(name for name, _ in left_out)], [*results, *refused])
    return [*keys]


def list_folder(
    self: _Base, prefix: Key = "", *, cluster_only: bool = False, timeout: float | None = None
) -> Steps[tuple[list[str], list[ObjectStat]]]:
    """Returns the folders and the objects of `scan` up to the next slash, without reading all keys in the folders.

    A folder is the start of its keys, including that slash. End `prefix` with a slash for the contents of a folder.
    """
    native = self._native.with_options(Terms(timeout=timeout, cluster_only=cluster_only))
    folders: list[str] = []
    objects: list[ObjectStat] = []
    after: str | None = None
    while True:
        entries, more, left_out, after = yield from step(native.list_folder(prefix, after))
        _warn_of(left_out)
        folders += more
        objects += (ObjectStat(**fields) for fields in entries)
        if after is None:
            return folders, objects


def _warn_of(left_out: Iterable[tuple[str, str]]) -> None:
    """Warns of the origin's objects that a listing has left out because Quarry cannot read them."""
    for name, why in left_out:
        warnings.warn(f"the origin's object {name!r} is left out: {why}", RuntimeWarning, stacklevel=3)


def listed_key(stat: ObjectStat) -> str:
    """Returns the key for a listing in which an expired object would look whole, and warns of such an object."""
    if stat.state == "expired":
        message = f"{stat.key} has expired: its bytes are gone, and its key stays until a delete"
        warnings.warn(message, RuntimeWarning, stacklevel=3)
    return stat.key


class Objects(_Base):
    """A namespace of objects, from `Client.objects`. Threads may share it.

    A key is a relative path, such as `run/step-1/weights`. A `timeout` bounds each step of a transfer, in seconds.
    """

    put = blocking(put)
    put_file = blocking(put_file)
    get = blocking(get)
    get_into = blocking(get_into)
    stat = blocking(stat)
    named_by = blocking(named_by)
    persist = blocking(persist)
    delete = blocking(delete)
    put_many = blocking(put_many)
    get_many = blocking(get_many)
    stat_many = blocking(stat_many)
    delete_many = blocking(delete_many)
    delete_prefix = blocking(delete_prefix)
    list_folder = blocking(list_folder)

    def create(self, key: Key, **options: Unpack[PutOptions]) -> ObjectWriter:
        """Starts a put with the options of `put`, and returns a binary file for its bytes."""
        return ObjectWriter(complete(self._create(key, options)))

    list_multiparts = blocking(list_multiparts)

    def begin_multipart(self, key: Key, **options: Unpack[PutOptions]) -> Multipart:
        """Starts a put with the options of `put`, whose parts any process can add in any order for days."""
        return Multipart(self, *complete(begin(self, key, options)))

    def multipart(self, key: Key, version: str) -> Multipart:
        """Returns the multipart upload with this key and version, without a request."""
        return Multipart(self, key, version)

    def open(self, key: Key, *, timeout: float | None = None) -> ObjectReader:
        """Returns the object as a seekable binary file, or raises `ObjectNotFoundError`."""
        return ObjectReader(complete(self._open(key, timeout)))

    def stream(
        self, key: Key, start: int = 0, end: int | None = None, *, timeout: float | None = None
    ) -> Iterator[bytes]:
        """Yields the result of `get` in chunks of up to 32 MiB, or raises `ObjectNotFoundError`."""
        opened = complete(self._open(key, timeout))
        for span in opened.chunks(opened.clip(start, end)):
            yield complete(opened.read(span))

    def scan(
        self, prefix: Key = "", *, cluster_only: bool = False, timeout: float | None = None
    ) -> Iterator[ObjectStat]:
        """Yields the objects of the cluster and the origin whose keys start with `prefix`, in byte order.

        `cluster_only` does not ask the origin, and so works while that is down. Each of the origin's objects that
        Quarry cannot read causes a `RuntimeWarning`.
        """
        native = self._native.with_options(Terms(timeout=timeout, cluster_only=cluster_only))
        after = None
        while True:
            entries, left_out, after = native.list(prefix, after).wait()
            _warn_of(left_out)
            yield from (ObjectStat(**fields) for fields in entries)
            if after is None:
                return

    def list(self, prefix: Key = "", *, cluster_only: bool = False, timeout: float | None = None) -> Iterator[str]:
        """Yields the keys of `scan`. An expired object causes a `RuntimeWarning`."""
        return (listed_key(entry) for entry in self.scan(prefix, cluster_only=cluster_only, timeout=timeout))


class AsyncObjects(_Base):
    """`Objects` for asyncio. A put reads a file object in a thread."""

    put = awaitable(put)
    put_file = awaitable(put_file)
    get = awaitable(get)
    get_into = awaitable(get_into)
    stat = awaitable(stat)
    named_by = awaitable(named_by)
    persist = awaitable(persist)
    delete = awaitable(delete)
    put_many = awaitable(put_many)
    get_many = awaitable(get_many)
    stat_many = awaitable(stat_many)
    delete_many = awaitable(delete_many)
    delete_prefix = awaitable(delete_prefix)
    list_folder = awaitable(list_folder)

    async def create(self, key: Key, **options: Unpack[PutOptions]) -> AsyncObjectWriter:
        """See `Objects.create`."""
        return AsyncObjectWriter(await complete_async(self._create(key, options)))

    list_multiparts = awaitable(list_multiparts)

    async def begin_multipart(self, key: Key, **options: Unpack[PutOptions]) -> AsyncMultipart:
        """See `Objects.begin_multipart`."""
        return AsyncMultipart(self, *await complete_async(begin(self, key, options)))

    def multipart(self, key: Key, version: str) -> AsyncMultipart:
        """See `Objects.multipart`."""
        return AsyncMultipart(self, key, version)

    async def open(self, key: Key, *, timeout: float | None = None) -> AsyncObjectReader:
        """See `Objects.open`."""
        return AsyncObjectReader(await complete_async(self._open(key, timeout)))

    async def stream(
        self, key: Key, start: int = 0, end: int | None = None, *, timeout: float | None = None
    ) -> AsyncIterator[bytes]:
        """See `Objects.stream`."""
        opened = await complete_async(self._open(key, timeout))
        for span in opened.chunks(opened.clip(start, end)):
            yield await complete_async(opened.read(span))

    async def scan(
        self, prefix: Key = "", *, cluster_only: bool = False, timeout: float | None = None
    ) -> AsyncIterator[ObjectStat]:
        """See `Objects.scan`."""
        native = self._native.with_options(Terms(timeout=timeout, cluster_only=cluster_only))
        after: str | None = None
        while True:
            entries, left_out, after = await run(native.list(prefix, after))
            _warn_of(left_out)
            for fields in entries:
                yield ObjectStat(**fields)
            if after is None:
                return

    def list(self, prefix: Key = "", *, cluster_only: bool = False, timeout: float | None = None) -> AsyncIterator[str]:
        """See `Objects.list`."""
        return (listed_key(entry) async for entry in self.scan(prefix, cluster_only=cluster_only, timeout=timeout))
