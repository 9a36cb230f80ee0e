"""Turns the arguments of `get`, `put`, `copy` and `mv` into pairs of files, before a byte moves.

Fsspec decides the targets. This module adds the folders that it would skip, and refuses pairs that would lose bytes.

To learn the targets, each `plan_*` runs fsspec's own method on a `_Recorder`, which transfers nothing.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Iterable
from glob import has_magic
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.asyn import AsyncFileSystem
from fsspec.implementations.local import LocalFileSystem

from .._checkpoints.by_url import Pair, Plan, warn
from .._native import Objects, Rules


async def plan_copy(fs: AsyncFileSystem, source: Any, target: Any, recursive: bool, maxdepth: int | None) -> Plan:
    recorder = _Recorder(fs)
    if _are_lists(source, target):
        source, target = fs._strip_protocol(source), fs._strip_protocol(target)
        source, target = await _add_contents(source, target, fs._find if recursive else None, maxdepth)
    elif isinstance(target, str):
        # The trailing slash names a folder.
        target = fs._strip_protocol(target) + "/" * target.endswith("/")
    await AsyncFileSystem._copy(recorder, source, target, recursive, maxdepth=maxdepth)
    plan = await _without_folders(fs, [Pair(fs._strip_protocol(a), fs._strip_protocol(b)) for a, b in recorder.pairs])
    _warn_of_missing(fs, source, {*plan.targets, *plan.folders})
    _refuse_clash([(a, await _object(fs, a), await _object(fs, b)) for a, b in plan.pairs])
    return plan


async def plan_get(fs: AsyncFileSystem, source: Any, target: Any, recursive: bool, maxdepth: int | None) -> Plan:
    recorder = _Recorder(fs)
    if _are_lists(source, target):
        source = fs._strip_protocol(source)
        source, target = await _add_contents(source, target, fs._find if recursive else None, maxdepth)
    await AsyncFileSystem._get(recorder, source, target, recursive, maxdepth=maxdepth)
    plan = await _without_folders(fs, recorder.pairs)
    _warn_of_missing(fs, source, {*plan.targets, *plan.folders})
    # A device may take any number of files.
    files = [(a, b) for a, b in plan.pairs if os.path.isfile(b) or not os.path.exists(b)]
    _refuse_clash([(a, await _object(fs, a), os.path.abspath(b)) for a, b in files])
    return plan


async def plan_put(fs: AsyncFileSystem, source: Any, target: Any, recursive: bool, maxdepth: int | None) -> Plan:
    recorder = _Recorder(fs)
    local = LocalFileSystem()

    async def find(path: str, maxdepth: int | None) -> list[str]:
        return list(local.find(path, maxdepth))

    if _are_lists(source, target):
        source = [local._strip_protocol(path) for path in source]
        source, target = await _add_contents(source, target, find if recursive else None, maxdepth)
        selected = source
    else:
        selected = local.expand_path(source, recursive=recursive, maxdepth=maxdepth)
    await AsyncFileSystem._put(recorder, source, target, recursive, maxdepth=maxdepth)
    plan = Plan([Pair(a, fs._strip_protocol(b)) for a, b in recorder.pairs])
    _warn_of_missing(local, source, {*selected})
    _refuse_clash([(a, a, await _object(fs, b)) for a, b in plan.pairs])
    for path in sorted({*selected} - folders_above(plan.targets) - plan.targets.keys()):
        if recursive and os.path.islink(path):
            warn(f"{path} is not copied, because it is a link to a folder")
        elif not recursive and os.path.isdir(path) and os.listdir(path):
            warn_of_folder(path)
    return plan


def warn_of_folder(path: object) -> None:
    warn(f"{path} is not copied, because a folder needs recursive=True")


def folders_above(paths: Iterable[str]) -> set[str]:
    folders: set[str] = set()
    for path in paths:
        folder = path.rpartition("/")[0]
        while folder and folder not in folders:
            folders.add(folder)
            folder = folder.rpartition("/")[0]
    return folders


def _warn_of_missing(fs: AbstractFileSystem, sources: Any, found: set[str]) -> None:
    """Fsspec raises only if all sources are missing."""
    if isinstance(sources, list | tuple | set):
        for path in map(fs._strip_protocol, sources):
            if path not in found and not has_magic(path):
                warn(f"{path} is not copied, because it does not exist")


def _are_lists(source: object, target: object) -> bool:
    return isinstance(source, list) and isinstance(target, list)


async def _add_contents(
    sources: list[str],
    targets: list[Any],
    find: Callable[[str, int | None], Awaitable[list[str]]] | None,
    maxdepth: int | None,
) -> tuple[list[str], list[str]]:
    """Adds the files that `find` returns for each folder, unless the caller has listed some. Fsspec expands no list."""
    if len(sources) != len(targets):
        raise ValueError(f"each source needs one target, found {len(sources)} sources and {len(targets)} targets")
    pairs = [(source, os.fspath(target)) for source, target in zip(sources, targets, strict=True)]
    listed = folders_above(sources)
    for source, target in pairs.copy():
        if find and source not in listed:
            below = [path for path in await find(source, maxdepth) if path != source]
            pairs += [(path, target.rstrip("/") + path.removeprefix(source)) for path in below]
    return [source for source, _ in pairs], [target for _, target in pairs]


async def _without_folders(fs: AsyncFileSystem, pairs: list[Pair]) -> Plan:
    sources = {source for source, _ in pairs}
    folders = sources & folders_above(sources)
    files = sources - folders

    # An object may have the name of a folder.
    async def add_if_file(path: str) -> None:
        if await fs._isfile(path):
            files.add(path)

    await fs._each(add_if_file, folders)
    return Plan([pair for pair in pairs if pair.source in files], folders)


async def _object(fs: AsyncFileSystem, path: str) -> tuple[Objects, str]:
    entry = await fs._entry(path)
    return entry.objects._native, entry.key


def _refuse_clash(copies: list[tuple[str, tuple[Objects, str] | str, tuple[Objects, str] | str]]) -> None:
    """Raises if the copies would overwrite each other's files.

    Each has a name for the message, a source and a target. Those two are a namespace with a key, or a local path.
    """
    if clash := Rules.find_clash(copies):
        raise OSError(errno.EINVAL, f"nothing is copied: {clash}")


class _Recorder:
    """Stands in for the file system in fsspec's `get`, `put` and `copy`, and records their transfers instead."""

    def __init__(self, fs: AsyncFileSystem) -> None:
        self._fs = fs
        self._pairs: list[Pair] = []

    @property
    def pairs(self) -> list[Pair]:
        """The transfers in order, without repeats."""
        return [*dict.fromkeys(self._pairs)]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fs, name)

    async def _put_file(self, source: str, target: str, **_: Any) -> None:
        self._pairs.append(Pair(os.fspath(source), os.fspath(target)))

    _get_file = _cp_file = _put_file
