"""Deletes objects and folders, in the cluster and in the origin.

`by_url` orders the deletes, and decides which uploads they wait for.
"""

import errno
import os
from collections.abc import Iterable
from contextlib import suppress
from glob import has_magic
from typing import Any

from fsspec.asyn import sync

from ..._checkpoints import by_url
from ..._core.calls import complete_async
from ..._object_stat import ObjectStat
from ..._objects.entry import Entry
from .._callers import overwrites_by_rm
from .._plan import folders_above
from .base import Base


class Deletes(Base):
    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        """Deletes in the cluster and in the origin. A namespace itself stays."""
        # The coroutine runs on another thread, whose stack lacks the caller.
        sync(self.loop, self._rm, path, recursive, maxdepth, _overwrites=overwrites_by_rm())

    async def _rm(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, _overwrites: bool = False, **_: Any
    ) -> None:
        """Deletes in the cluster and in the origin. A namespace itself stays."""
        given = self._strip_protocol([path] if isinstance(path, str | os.PathLike) else [*path])
        if "" in given:
            raise PermissionError(errno.EPERM, "rm needs a namespace", "quarry://")

        if not recursive and not any(map(has_magic, given)):
            await complete_async(by_url.await_successors(await self._entries(given), self._prune_timeout))
            await self._remove(given)
        elif given:
            await self._remove_matches(given, recursive, maxdepth, _overwrites or overwrites_by_rm())

    async def _rm_file(self, path: str, **_: Any) -> None:
        await self._remove([self._strip_protocol(path)])

    def rmdir(self, path: str) -> None:
        """Removes the object by which an S3 tool has marked an empty folder. A folder with files raises `OSError`."""
        if self.isdir(path) and self.ls(path):
            raise OSError(errno.ENOTEMPTY, "the folder is not empty", path)
        with suppress(FileNotFoundError):
            sync(self.loop, self._delete_folders, [self._strip_protocol(path)])

    async def _remove(self, paths: list[str]) -> None:
        """Deletes objects that must exist."""
        for path in await self._delete(paths):
            if await self._isdir(path):
                raise needs_recursive("removing", path)
            raise FileNotFoundError(errno.ENOENT, "no such object", path)

    async def _remove_matches(self, given: list[str], recursive: bool, maxdepth: int | None, overwrites: bool) -> None:
        """Deletes what folders and patterns select."""
        literal_paths = [path for path in given if not has_magic(path)]
        empties_folders = recursive and not maxdepth

        # While the origin is away, a step that it never got can still be removed, which keeps room for the next saves.
        folder = await self._entry(given[0]) if len(given) == len(literal_paths) == 1 else None
        cluster_only = bool(folder and not maxdepth and await complete_async(by_url.is_only_in_cluster(folder)))
        if folder and cluster_only:
            entries = [folder.in_cluster.at_key(stat.key) for stat in await complete_async(folder.records())]
        else:
            try:
                entries = await self._entries(await self._expand_path(given, recursive=recursive, maxdepth=maxdepth))
            except FileNotFoundError:
                # No listing shows the empty folder of an S3 tool.
                if empties_folders and await self._delete_folders(literal_paths):
                    return
                raise
        paths = [entry.path for entry in entries]

        # The origin must not lose its last checkpoint before it has the next one.
        await complete_async(by_url.await_successors(entries, self._prune_timeout))
        if recursive and not self._cluster_only:
            named = await self._entries(literal_paths)
            if not await complete_async(by_url.await_uploads_beside(named, entries, self._removal_timeout, overwrites)):
                return

        watches = await complete_async(by_url.watch(entries))
        await self._delete(paths, cluster_only=cluster_only)
        if empties_folders:
            await self._delete_folders([*literal_paths, *folders_above(paths).intersection(paths)])
        await complete_async(by_url.warn_after_removal(watches))

    async def _delete(
        self, paths: list[str], only: dict[str, ObjectStat] | None = None, cluster_only: bool = False
    ) -> list[str]:
        """Returns the paths that name no object.

        `only` has the version to delete for each path.
        """

        async def locate(path: str) -> Entry:
            entry = await self._entry(path)
            return entry.in_cluster if cluster_only else entry

        return await by_url.delete_in_order(paths, only, locate, self._each)

    async def _delete_folders(self, paths: Iterable[str]) -> int:
        """Deletes the objects by which S3 tools mark the emptied folders `paths`, and returns their number."""
        folders = {path for path in paths if path}
        outermost = await self._entries(path for path in folders if self._parent(path) not in folders)
        return sum([await complete_async(entry.delete_folders()) for entry in outermost])


def needs_recursive(action: str, path: object) -> IsADirectoryError:
    return IsADirectoryError(errno.EISDIR, f"{action} a folder needs recursive=True", path)
