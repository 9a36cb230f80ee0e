"""Reads objects into memory (`cat`) and into local files (`get`).

All bytes that a call returns of one object are of one version. `_ranges` decides which ranges share a request, and
`_plan` which file goes where.
"""

import asyncio
import filecmp
import os
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK

from ..._checkpoints import by_url
from ..._checkpoints.by_url import Pair
from ..._core.calls import complete_async, in_thread
from ..._objects import handles
from ..._objects.entry import Entry
from ..._objects.reader import Opened
from ...errors import ConflictError
from .. import _ranges
from .._plan import plan_get, warn_of_folder
from .._ranges import Bounds
from .base import Base


class Reads(Base):
    async def _cat(
        self, path: Any, recursive: bool = False, on_error: str = "raise", batch_size: int | None = None, **options: Any
    ) -> Any:
        # Only the transfers of large objects need a permit. Small ones come with their open.
        options["_permits"] = asyncio.Semaphore(batch_size if batch_size and batch_size > 0 else self.batch_size)
        return await super()._cat(path, recursive, on_error, batch_size or self._small_at_once, **options)

    async def _cat_file(
        self,
        path: str,
        start: int | None = None,
        end: int | None = None,
        _permits: asyncio.Semaphore | None = None,
        **_: Any,
    ) -> bytes:
        permits = _permits or asyncio.Semaphore()
        if start is None and end is None:
            entry = await self._entry(path)
            with suppress(ConflictError):
                found = await complete_async(entry.fetch())
                if isinstance(found, bytes):
                    return found
                return (await self._read_version(entry, found, [(start, end)], permits))[0]
        return (await self._read(path, [(start, end)], permits))[0]

    async def _cat_ranges(
        self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **_: Any
    ) -> list[bytes | Exception]:
        """Opens each object once, so that its ranges are of one version, and merges nearby ones."""
        by_path = _ranges.by_path(paths, starts, ends)
        results: dict[int, bytes | Exception] = {}
        permits = asyncio.Semaphore(self.batch_size)

        async def read(path: str) -> None:
            wanted = by_path[path]
            try:
                results.update(zip(wanted, await self._read(path, [*wanted.values()], permits), strict=True))
            except Exception as error:
                if on_error != "return":
                    raise
                results.update(dict.fromkeys(wanted, error))

        await self._each(read, by_path)
        return [results[index] for index in range(len(paths))]

    async def _read(self, path: str, bounds: list[Bounds], permits: asyncio.Semaphore) -> list[bytes]:
        """Starts over if the object changes meanwhile."""
        entry = await self._entry(path)
        for _ in range(handles._OVERWRITES_PER_READ if entry.objects.overwrite else 1):
            with suppress(ConflictError):
                return await self._read_version(entry, await complete_async(entry.open()), bounds, permits)
        return await self._read_version(entry, await complete_async(entry.open()), bounds, permits)

    async def _read_version(
        self, entry: Entry, opened: Opened, bounds: list[Bounds], permits: asyncio.Semaphore
    ) -> list[bytes]:
        spans = [range(opened.stat.size)[start:end] for start, end in bounds]
        results = [b""] * len(spans)

        async def fetch(read: _ranges.Read) -> None:
            async with permits:
                data = await complete_async(opened.read(read.span))
            for index in read.serves:
                results[index] = read.cut(data, spans[index])

        reads = _ranges.plan(spans)
        with entry.errors():
            await (fetch(reads[0]) if len(reads) == 1 else self._each(fetch, reads))
        return results

    async def _get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        plan = await plan_get(self, rpath, lpath, recursive, maxdepth)
        callback.set_size(len(plan.pairs))
        if not plan.pairs and not recursive:
            warn_of_folder(rpath)

        async def retract(part: Pair) -> None:
            await complete_async(by_url.retract_local_markers(part, plan, self._locate))

        async def download(pair: Pair) -> None:
            await complete_async(by_url.prepare_download(pair, plan, self._locate))
            with callback.branched(*pair) as child:
                await self._get_file(*pair, child, partial(retract, pair) if plan.markers else None)
            if not recursive and os.path.isdir(pair.target):
                warn_of_folder(pair.source)
            callback.relative_update(1)

        await self._markers_last(download, plan, options.get("batch_size"))

    async def _get_file(
        self,
        rpath: str,
        lpath: Any,
        callback: Any = DEFAULT_CALLBACK,
        _before_change: Callable[[], Awaitable[None]] | None = None,
        **_: Any,
    ) -> None:
        """A failed download leaves the local file as it was."""
        entry = await self._entry(rpath)
        opened = await complete_async(entry.open_unless_folder())
        if opened is None:
            os.makedirs(lpath, exist_ok=True)
            return

        callback.set_size(opened.stat.size)
        with _local_target(lpath) as file:
            for span in opened.chunks(range(opened.stat.size)):
                with entry.errors():
                    data = await complete_async(opened.read(span))
                await in_thread(partial(file.write, data))
                callback.relative_update(len(data))
            if _before_change and os.path.isfile(lpath):
                file.flush()
                if not await in_thread(partial(filecmp.cmp, file.name, lpath, shallow=False)):
                    await _before_change()


@contextmanager
def _local_target(path: Any) -> Iterator[Any]:
    """Opens the target of a download. A regular file is replaced only if the block succeeds."""
    # The caller's open file stays open.
    if hasattr(path, "write"):
        yield path
        return

    # A rename would replace a device or a pipe, instead of writing to it.
    if os.path.exists(path) and not os.path.isfile(path):
        with open(path, "wb") as device:
            yield device
        return

    # A rename works only within one file system, so the bytes go beside the file that a link points to.
    target = os.path.realpath(path)
    os.makedirs(os.path.dirname(target), exist_ok=True)
    unfinished = os.path.join(os.path.dirname(target), f".quarry-{uuid.uuid4().hex}")
    try:
        with open(unfinished, "xb") as file:
            yield file
        os.replace(unfinished, target)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(unfinished)
