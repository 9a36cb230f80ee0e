"""Tells what exists: `info`, `exists`, `ls`, `find` and `walk`.

An error must never look like a missing file, because a trainer would then start over. `by_url` decides what can be
answered while the origin is unreachable.
"""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from fsspec.asyn import sync

from ..._checkpoints import by_url
from ..._core.calls import Steps, complete, complete_async
from ..._objects.entry import Details, Entry, folder_details, is_of_deleted_namespace, namespace_names
from ...errors import InvalidArgumentError
from .._callers import is_torch, reported_to_trainer
from .base import Base


class Listings(Base):
    async def _info(self, path: str, **_: Any) -> Details:
        if not self._strip_protocol(path):
            return folder_details("")
        return await complete_async(by_url.info(await self._entry(path)))

    def exists(self, path: str, **options: Any) -> bool:
        """Returns whether `path` is an object or a folder. An outage raises, instead of hiding a file."""
        # Torch asks in order to warn or to replace. The answer need not wait for an absent origin, since no put does.
        if by_url.is_marker(os.fspath(path)) and is_torch(self._caller):
            with reported_to_trainer(self._caller, path), suppress(FileNotFoundError):
                return bool(complete(by_url.has_marker(complete(self._locate(path)))))
        return bool(sync(self.loop, self._exists, path, **options))

    # The base class returns False for any error. A trainer would then delete a complete checkpoint as abandoned.
    async def _isfile(self, path: str) -> bool:
        with suppress(FileNotFoundError):
            return "/" in self._strip_protocol(path) and await complete_async(by_url.is_file(await self._entry(path)))
        return False

    async def _isdir(self, path: str) -> bool:
        with suppress(FileNotFoundError):
            return not self._strip_protocol(path) or await complete_async(by_url.is_folder(await self._entry(path)))
        return False

    def modified(self, path: str) -> datetime:
        """Returns the time in the object's `ObjectStat`. A folder has no time, and raises `OSError`."""
        if (seconds := self.info(path).get("mtime")) is None:
            raise OSError(errno.ENODATA, "the path has no time", path)
        return datetime.fromtimestamp(seconds, UTC)

    created = modified

    def ukey(self, path: str) -> str:
        """Names the content. Unlike `info`, it stays the same through the upload."""
        details = self.info(path)
        return str(details.get("version") or details)

    async def _ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        found = await self._list(path, by_url.list_folder)
        return found if detail else [details["name"] for details in found]

    async def _list(self, path: str, children: Callable[[Entry], Steps[list[Details]]]) -> list[Details]:
        if self._strip_protocol(path):
            entry = await self._entry(path)
            found = await complete_async(children(entry))
            if entry.key and not found:
                found = [await self._info(path)]
        else:
            found = []
            for name in await complete_async(namespace_names(self._settings)):
                # Namespaces of values are no folders.
                with suppress(InvalidArgumentError, FileNotFoundError):
                    found.append(folder_details((await self._entry(name)).path))
        return sorted(found, key=lambda details: details["name"])

    async def _find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **_: Any
    ) -> Any:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")

        path = self._strip_protocol(path)
        found: dict[str, Details] = {}
        with suppress(FileNotFoundError):
            if maxdepth is None and path:
                found = await self._scan_present(path)
            else:
                found = await self._descend(path, maxdepth)

        if found and path:
            found.setdefault(path, folder_details(path))
        names = sorted(name for name, details in found.items() if withdirs or details["type"] == "file")
        return {name: found[name] for name in names} if detail else names

    async def _scan_present(self, path: str) -> dict[str, Details]:
        """Scans again if the namespace was deleted, because its name may have returned."""
        entry = await self._entry(path)
        try:
            return await self._scan(entry)
        except FileNotFoundError as error:
            if not is_of_deleted_namespace(error):
                raise
        return await self._scan(await self._entry(path))

    async def _scan(self, entry: Entry) -> dict[str, Details]:
        """Finds all depths by one listing."""
        found: dict[str, Details] = {}
        with entry.errors():
            async for stat in entry.objects.scan(entry.prefix, cluster_only=entry.cluster_only):
                _add_with_folders(found, entry.details(stat), entry.path)

        # A path with no keys below it may be an object, or an empty namespace.
        if not found and (own := await complete_async(entry.stat())):
            found[entry.path] = entry.details(own)
        return found if found or entry.key else {entry.path: folder_details(entry.path)}

    async def _descend(self, path: str, depth: int | None) -> dict[str, Details]:
        """Lists folder by folder, which skips the keys below `depth`."""
        found = {details["name"]: details for details in await self._list(path, Entry.children)}

        async def enter(folder: str) -> None:
            found.update(await self._find(folder, depth and depth - 1, withdirs=True, detail=True))

        if depth != 1:
            await self._each(enter, [name for name, details in found.items() if details["type"] == "directory"])
        return found

    # The base class skips a folder whose listing times out or is refused.
    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **options: Any
    ) -> Any:
        """Yields each folder with its subfolders and files. Without `on_error`, a listing that fails raises."""
        return super().walk(path, maxdepth, topdown, on_error or _raise_unless_missing, **options)

    def _walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **options: Any
    ) -> Any:
        return super()._walk(path, maxdepth, topdown=topdown, on_error=on_error or _raise_unless_missing, **options)


def _add_with_folders(found: dict[str, Details], file: Details, top: str) -> None:
    """Adds `file` and the folders between it and `top`, which a listing of keys does not contain."""
    found[file["name"]] = file
    folder = file["name"].rpartition("/")[0]
    while folder != top and folder not in found:
        found[folder] = folder_details(folder)
        folder = folder.rpartition("/")[0]


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error
