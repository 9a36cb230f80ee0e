"""One path of the file system: its namespace, its key, and the errors and details that fsspec expects of it."""

import errno
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import wraps
from typing import Any, Generic, Literal, NamedTuple, Self, TypeAlias, TypeVar

from .._core.calls import Blocking, Steps, step
from .._core.link import Link
from .._core.settings import Settings
from .._native import Client, Objects
from .._object_stat import ObjectStat
from ..errors import AlreadyExistsError, NamespaceNotFoundError, ObjectNotFoundError, RefusedError
from . import handles
from .handles import AsyncObjects
from .options import Terms
from .reader import Opened

T = TypeVar("T")
Details: TypeAlias = dict[str, Any]

REOPEN_AFTER = 5.0
"""The seconds until a file system notices that a namespace has new settings."""

_KEY_BYTES_MAX = 512


class _OpenNamespace(NamedTuple):
    objects: AsyncObjects
    opened_at: float


# Libraries create a file system per URL and set of options. Those of one cluster share a connection.
_links: dict[Settings, Link] = {}
_namespaces: dict[tuple[Settings, str], _OpenNamespace] = {}


def namespace_names(settings: Settings) -> Steps[list[str]]:
    client: Client = yield Blocking(_links.setdefault(settings, Link(settings)).client)
    return (yield from step(client.namespaces(None)))


def folder_details(path: str) -> Details:
    return {"name": path, "type": "directory", "size": 0}


def is_of_deleted_namespace(error: FileNotFoundError) -> bool:
    return isinstance(error.__cause__, NamespaceNotFoundError)


def _following_name(lookup: Callable[["Entry"], Steps[T]]) -> Callable[["Entry"], Steps[T]]:
    """Repeats a lookup in the present namespace of that name, so that a deleted one hides none of its files."""

    @wraps(lookup)
    def repeated(entry: "Entry") -> Steps[T]:
        try:
            return (yield from lookup(entry))
        except FileNotFoundError as error:
            if not is_of_deleted_namespace(error):
                raise
        path = f"{entry.objects.name}/{entry.key}"
        return (yield from lookup((yield from Entry.at(entry.settings, path, entry.cluster_only))))

    return repeated


@dataclass(frozen=True)
class Entry:
    """A path, which may name an object, a folder or nothing. The key of a namespace's own folder is empty."""

    settings: Settings
    objects: AsyncObjects
    key: str
    cluster_only: bool
    """Whether calls ignore the objects that only the origin has."""

    @classmethod
    def at(cls, settings: Settings, path: str, cluster_only: bool) -> Steps[Self]:
        """Returns the entry for `NAMESPACE/KEY`, and opens the namespace unless it was opened lately."""
        name, _, key = path.partition("/")
        namespace = _namespaces.get((settings, name))
        if namespace is None or time.monotonic() - namespace.opened_at > REOPEN_AFTER:
            link = _links.setdefault(settings, Link(settings))
            client = yield Blocking(link.client)
            with _translated(settings, path):
                objects = AsyncObjects((yield from step(client.objects(name, None))), link)
            namespace = _OpenNamespace(objects, time.monotonic())
            _namespaces[settings, name] = namespace
        return cls(settings, namespace.objects, key, cluster_only)

    @property
    def path(self) -> str:
        return f"{self.objects.name}/{self.key}".rstrip("/")

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    @property
    def prefix(self) -> str:
        """The start of the keys below this path."""
        return self.key and f"{self.key}/"

    @property
    def parent(self) -> Self:
        return replace(self, key=self.key.rpartition("/")[0])

    def sibling(self, name: str) -> Self:
        return replace(self, key=self.parent.prefix + name)

    def child(self, name: str) -> Self:
        return replace(self, key=self.prefix + name)

    def at_key(self, key: str) -> Self:
        return replace(self, key=key)

    @property
    def in_cluster(self) -> Self:
        return replace(self, cluster_only=True)

    @property
    def with_origin(self) -> Self:
        return replace(self, cluster_only=False)

    def errors(self) -> AbstractContextManager[None]:
        """Raises `OSError`s where callers of a file system expect them. An outage never looks like a missing file."""
        return _translated(self.settings, self.path)

    def missing(self) -> FileNotFoundError:
        return FileNotFoundError(errno.ENOENT, "no such object", self.path)

    def details(self, stat: ObjectStat) -> Details:
        return {
            "name": f"{self.objects.name}/{handles.listed_key(stat)}",
            "type": "file",
            "size": stat.size,
            "mtime": stat.modified.timestamp() if stat.modified else None,
            "version": stat.version or stat.etag,
            "state": stat.state,
            "content_type": stat.content_type,
        }

    @_following_name
    def stat(self) -> Steps[ObjectStat | None]:
        if not self.key:
            return None
        with self.errors():
            native = self.objects._native.with_options(Terms(cluster_only=self.cluster_only))
            fields = yield from step(native.stat(self.key))
        return ObjectStat(**fields) if fields else None

    @_following_name
    def record(self) -> Steps[ObjectStat | None]:
        """What the cluster knows of the object. A stat would ask the origin about one that has lost its pages."""
        with self.errors():
            entries, _, _ = yield from step(self._cluster().list(self.key, None))
        return ObjectStat(**entries[0]) if entries and entries[0]["key"] == self.key else None

    @_following_name
    def records(self) -> Steps[list[ObjectStat]]:
        """What the cluster knows of the objects below this path, at any depth."""
        found: list[ObjectStat] = []
        after: str | None = None
        with self.errors():
            while True:
                entries, _, after = yield from step(self._cluster().list(self.prefix, after))
                found += (ObjectStat(**fields) for fields in entries)
                if after is None:
                    return found

    def _cluster(self) -> Objects:
        return self.objects._native.with_options(Terms(cluster_only=True))

    @_following_name
    def children(self) -> Steps[list[Details]]:
        with self.errors():
            folders, stats = yield from handles.list_folder(self.objects, self.prefix, cluster_only=self.cluster_only)
        return [*(folder_details(self.at_key(folder).path) for folder in folders), *map(self.details, stats)]

    @_following_name
    def is_folder(self) -> Steps[bool]:
        """Folders are not stored: one exists while it has a key."""
        after: str | None = None
        with self.errors():
            native = self.objects._native.with_options(Terms(cluster_only=self.cluster_only))
            while True:
                entries, folders, _, after = yield from step(native.list_folder(self.prefix, after))
                if entries or folders or after is None:
                    return bool(entries or folders or not self.key)

    @_following_name
    def open(self) -> Steps[Opened]:
        self.check_key()
        with self.errors():
            return (yield from self.objects._open(self.key, None, self._is_read_once))

    @_following_name
    def fetch(self) -> Steps[bytes | Opened]:
        """Like `open`, but returns the bytes of a small object."""
        self.check_key()
        with self.errors():
            found = yield from self.objects._fetch(self.key, None, self._is_read_once)
            if found is None:
                raise handles.not_found(self.key)
        return found

    def check_key(self) -> None:
        if not self.key:
            raise IsADirectoryError(errno.EISDIR, "a namespace is a folder", self.path)

    @property
    def _is_read_once(self) -> bool:
        # A load reads many short ranges of this file, which should evict nothing from the data nodes' memory.
        return self.key.endswith(".distcp")

    def open_unless_folder(self) -> Steps[Opened | None]:
        """Returns `None` for a folder, which fsspec passes to a transfer like any file."""
        try:
            return (yield from self.open())
        except (FileNotFoundError, IsADirectoryError):
            if (yield from self.is_folder()):
                return None
            raise

    def delete(self, only: ObjectStat | None = None) -> Steps[Literal["done", "pending"] | None]:
        """Deletes what `stat` finds, even an object that only the origin has. With `only`, just that version."""
        if not self.key:
            return None
        deletion = handles.delete(
            self.objects,
            self.key,
            if_version=only.version if only else None,
            if_etag=only.etag if only and not only.version else None,
            include_origin_only=not self.cluster_only,
            cluster_only=self.cluster_only,
        )
        with self.errors():
            return (yield from deletion)

    def delete_folders(self) -> Steps[int]:
        """Deletes the objects by which S3 tools mark this folder and those in it, and returns their number."""
        # No key is long enough to lie in such a folder.
        if len(self.prefix.encode()) > _KEY_BYTES_MAX:
            return 0
        with self.errors():
            return (yield from step(self.objects._native.delete_folders(self.prefix)))


class Memory(Generic[T]):
    """What this process knows about the paths that it used last. Threads may share it; a forked child starts anew."""

    _PATHS_MAX = 4096

    def __init__(self) -> None:
        self._values: OrderedDict[tuple[Settings, str | None, str], T] = OrderedDict()
        os.register_at_fork(after_in_child=self._values.clear)

    def get(self, entry: Entry) -> T | None:
        with suppress(KeyError):
            self._values.move_to_end(self._key(entry))
        return self._values.get(self._key(entry))

    def get_or_set(self, entry: Entry, value: T) -> T:
        value = self._values.setdefault(self._key(entry), value)
        self.set(entry, value)
        return value

    def set(self, entry: Entry, value: T) -> None:
        self._values[self._key(entry)] = value
        with suppress(KeyError):
            self._values.move_to_end(self._key(entry))
            if len(self._values) > self._PATHS_MAX:
                self._values.popitem(last=False)

    def drop(self, entry: Entry) -> None:
        self._values.pop(self._key(entry), None)

    def values(self) -> list[T]:
        return list(self._values.values())

    @staticmethod
    def _key(entry: Entry) -> tuple[Settings, str | None, str]:
        # A namespace's name may return with another origin.
        return entry.settings, entry.objects.origin, entry.path


@contextmanager
def _translated(settings: Settings, path: str) -> Iterator[None]:
    try:
        yield
    except NamespaceNotFoundError as error:
        # The name may return as another namespace.
        _namespaces.pop((settings, path.partition("/")[0]), None)
        raise FileNotFoundError(errno.ENOENT, error.args[0], path) from error
    except ObjectNotFoundError as error:
        raise FileNotFoundError(errno.ENOENT, error.args[0], path) from error
    except AlreadyExistsError as error:
        raise FileExistsError(errno.EEXIST, error.args[0], path) from error
    except RefusedError as error:
        raise PermissionError(errno.EACCES, error.args[0], path) from error
