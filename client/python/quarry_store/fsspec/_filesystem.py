"""The file system that fsspec creates for `quarry://` URLs. It maps each of fsspec's operations to calls on objects.

fsspec derives its blocking methods from the async ones whose names start with an underscore. The files of PyTorch
checkpoints get special care. A marker (`.metadata`) is written after its shards (`.distcp`) and deleted before them, so
that no partial checkpoint looks complete. `_outage` answers while the origin is unreachable. `_rules` guards moves and
deletes, and its watches warn if one has harmed a run's checkpoints.
"""

import asyncio
import errno
import os
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from glob import has_magic
from typing import Any, TypeAlias, TypeVar, cast

from fsspec import AbstractFileSystem
from fsspec.asyn import AsyncFileSystem, get_loop, sync
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression

from .._core.calls import Steps, complete, complete_async, in_thread
from .._core.settings import Location, Options, Settings, resolve
from .._native import Rules, RunWatch
from .._object_stat import ObjectStat
from .._objects import handles
from .._objects.options import UPLOAD_TIMEOUT, PutOptions, with_one_ttl
from ..errors import ConflictError, InvalidArgumentError
from . import _checkpoints, _outage, _ranges, _rules, _saves, _writing
from ._callers import Caller, check_caller, is_torch, is_torchtitan, reported_to_trainer
from ._checkpoints import Parts
from ._entry import Details, Entry, folder_details, namespace_names
from ._names import METADATA, covered_prefix, is_commit, is_marker, is_shard, step_of
from ._plan import Pair, Plan, folders_above, plan_copy, plan_get, plan_put, warn_of_folder
from ._reading import ReadFile
from ._writing import CompressedFile, Draft, WriteFile

T = TypeVar("T")
Bounds: TypeAlias = tuple[int | None, int | None]

_PUT_OPTIONS = ("copies", "upload", "hold", "wait_for_origin", "content_type", "metadata")


class QuarryFileSystem(AsyncFileSystem):
    """Namespaces of objects as folders. Threads may share it, and it survives pickling and forks.

    Options:
        cluster, credentials, timeout, window_bytes, provider, fabric_bind, congestion_control, host, zone: as in
            `connect`.
        copies, upload, ttl, wait_for_origin, content_type, metadata: as in `Objects.put`. `open`, `pipe`, `put` and
            `copy` also take them.
        cluster_only: ignores the objects that only the origin has, so that listings work while it is down.
        replace_checkpoints: lets any save of torch replace a complete checkpoint, as torchtitan's `load_step` does.
        prune_timeout: the seconds that `rm` waits for the uploads that replace its targets in the origin. By default
            3600 for a step with `.metadata`, and else 600.
        batch_size: the transfers that one call runs at once; 16.
        caller: "torch" or "torchtitan" treats every call as part of that library's saves and loads, and "other" none.
            The default, "detect", looks for their modules on the call stack.
    """

    protocol = "quarry"
    _loop: asyncio.AbstractEventLoop | None
    _pid: int

    def __init__(
        self,
        cluster: Location | None = None,
        *,
        cluster_only: bool = False,
        replace_checkpoints: bool = False,
        prune_timeout: float | None = None,
        batch_size: int = 16,
        caller: Caller = "detect",
        _opened_by_torchtitan: bool = False,
        **options: Any,
    ) -> None:
        check_caller(caller)
        if caller == "torchtitan" or (caller == "detect" and _opened_by_torchtitan):
            # torchtitan starts over if it sees no checkpoint.
            cluster_only = False
            # It prunes in one thread, and repeats a failed delete later.
            prune_timeout = 0
        self._caller = caller
        self._cluster = cluster
        self._cluster_only = cluster_only
        self._replace_checkpoints = replace_checkpoints
        self._prune_timeout = UPLOAD_TIMEOUT if prune_timeout is None else float(prune_timeout)
        self._removal_timeout = Rules.REMOVAL_TIMEOUT if prune_timeout is None else float(prune_timeout)
        self._connection = cast(
            Options, {name: options.pop(name) for name in Options.__annotations__ if name in options}
        )
        options = with_one_ttl(options)
        self._defaults = {name: options.pop(name) for name in _PUT_OPTIONS if name in options}
        if unknown := options.keys() - {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time"}:
            raise TypeError(f"unknown options of the quarry file system: {', '.join(sorted(unknown))}")
        if batch_size < 1:
            raise InvalidArgumentError(f"batch_size must be at least 1, found {batch_size}")
        super().__init__(batch_size=batch_size, **options)

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the blocking methods. A forked child has its own."""
        if self._loop is None or self._pid != os.getpid():
            self._loop, self._pid = get_loop(), os.getpid()
        return self._loop

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, Any]:
        # fsspec caches instances by their arguments, so torchtitan's instance needs an argument of its own.
        return {"_opened_by_torchtitan": True} if is_torchtitan("detect") else {}

    @property
    def _settings(self) -> Settings:
        # fsspec caches instances by their arguments, so an instance must not remember the environment.
        return resolve(self._cluster, **self._connection)

    def _locate(self, path: str) -> Steps[Entry]:
        return Entry.at(self._settings, self._strip_protocol(path), self._cluster_only)

    async def _entry(self, path: str) -> Entry:
        return await complete_async(self._locate(path))

    async def _entries(self, paths: Iterable[str]) -> list[Entry]:
        return [await self._entry(path) for path in paths]

    def _put_options(self, given: dict[str, Any], is_exclusive: bool) -> PutOptions:
        given = with_one_ttl(given)
        options = self._defaults | {name: given[name] for name in _PUT_OPTIONS if name in given}
        return cast(PutOptions, options | {"if_absent": True} if is_exclusive else options)

    async def _each(
        self, action: Callable[[T], Awaitable[object]], items: Iterable[T], at_once: int | None = None
    ) -> None:
        """Runs `at_once` actions at once, by default `batch_size`. The first error cancels the others."""
        queue = iter(items)

        async def work() -> None:
            for item in queue:
                await action(item)

        workers = [
            asyncio.ensure_future(work()) for _ in range(at_once if at_once and at_once > 0 else self.batch_size)
        ]
        try:
            await asyncio.gather(*workers)
        except BaseException:
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)
            raise

    # Names

    async def _info(self, path: str, **_: Any) -> Details:
        if not self._strip_protocol(path):
            return folder_details("")
        return await complete_async(_outage.info(await self._entry(path)))

    def exists(self, path: str, **options: Any) -> bool:
        # Torch asks only in order to warn. The answer need not wait for an origin that is away, since no put does.
        if is_marker(os.fspath(path)) and is_torch(self._caller):
            with reported_to_trainer(self._caller, path), suppress(FileNotFoundError):
                return bool(complete(_outage.stat_for_write(complete(self._locate(path)))))
        return bool(sync(self.loop, self._exists, path, **options))

    # The base class returns False for any error. A trainer would then delete a complete checkpoint as abandoned.
    async def _isfile(self, path: str) -> bool:
        with suppress(FileNotFoundError):
            return "/" in self._strip_protocol(path) and await complete_async(_outage.is_file(await self._entry(path)))
        return False

    async def _isdir(self, path: str) -> bool:
        with suppress(FileNotFoundError):
            return not self._strip_protocol(path) or await complete_async(_outage.is_folder(await self._entry(path)))
        return False

    async def _ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        found = await self._list(path, _outage.list_folder)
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
                found = await self._scan(await self._entry(path))
            else:
                found = await self._descend(path, maxdepth)
        if found and path:
            found.setdefault(path, folder_details(path))
        names = sorted(name for name, details in found.items() if withdirs or details["type"] == "file")
        return {name: found[name] for name in names} if detail else names

    async def _scan(self, entry: Entry) -> dict[str, Details]:
        """Finds all depths by one listing."""
        found: dict[str, Details] = {}
        with entry.errors():
            async for stat in entry.objects.scan(entry.prefix, cluster_only=entry.cluster_only):
                details = entry.details(stat)
                folder = details["name"]
                found[folder] = details
                while (folder := folder.rpartition("/")[0]) != entry.path and folder not in found:
                    found[folder] = folder_details(folder)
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
        return super().walk(path, maxdepth, topdown, on_error or _raise_unless_missing, **options)

    def _walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **options: Any
    ) -> Any:
        return super()._walk(path, maxdepth, topdown=topdown, on_error=on_error or _raise_unless_missing, **options)

    def rmdir(self, path: str) -> None:
        """An empty folder is stored only if an S3 tool has marked it."""
        if self.isdir(path) and self.ls(path):
            raise OSError(errno.ENOTEMPTY, "the folder is not empty", path)
        with suppress(FileNotFoundError):
            sync(self.loop, self._delete_folders, [self._strip_protocol(path)])

    async def _mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        """Checks that the namespace exists. Folders are not stored."""
        await self._makedirs(path)

    async def _makedirs(self, path: str, exist_ok: bool = False) -> None:
        if self._strip_protocol(path):
            await self._entry(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        with reported_to_trainer(self._caller, path):
            sync(self.loop, self._makedirs, path, exist_ok)
            # Each rank of a save calls this before it writes.
            if self._strip_protocol(path) and is_torch(self._caller):
                complete(_saves.begin(complete(self._locate(path))))

    def modified(self, path: str) -> datetime:
        if (seconds := self.info(path).get("mtime")) is None:
            raise OSError(errno.ENODATA, "the path has no time", path)
        return datetime.fromtimestamp(seconds, UTC)

    created = modified

    def ukey(self, path: str) -> str:
        """Names the content. Unlike `info`, it stays the same through the upload."""
        details = self.info(path)
        return str(details.get("version") or details)

    # Reads

    async def _cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        return (await self._read(path, [(start, end)], asyncio.Semaphore()))[0]

    async def _cat_ranges(
        self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **_: Any
    ) -> list[bytes | Exception]:
        """Opens each object once, so that its ranges are of one version, and merges nearby ones."""
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts, ends = (it if isinstance(it, Iterable) else [it] * len(paths) for it in (starts, ends))
        by_path: dict[str, dict[int, Bounds]] = {}
        for index, (path, start, end) in enumerate(zip(paths, starts, ends, strict=True)):
            by_path.setdefault(path, {})[index] = start, end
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
                return await self._read_version(entry, bounds, permits)
        return await self._read_version(entry, bounds, permits)

    async def _read_version(self, entry: Entry, bounds: list[Bounds], permits: asyncio.Semaphore) -> list[bytes]:
        opened = await complete_async(entry.open())
        spans = [range(opened.stat.size)[start:end] for start, end in bounds]
        results = [b""] * len(spans)

        async def fetch(read: _ranges.Read) -> None:
            async with permits:
                data = await complete_async(opened.read(read.span))
            for index in read.serves:
                results[index] = data[spans[index].start - read.span.start : spans[index].stop - read.span.start]

        reads = _ranges.plan(spans)
        with entry.errors():
            await (fetch(reads[0]) if len(reads) == 1 else self._each(fetch, reads))
        return results

    async def _get_file(self, rpath: str, lpath: Any, callback: Any = DEFAULT_CALLBACK, **_: Any) -> None:
        """A failed download leaves the local file as it was."""
        entry = await self._entry(rpath)
        try:
            opened = await complete_async(entry.open())
        except (FileNotFoundError, IsADirectoryError):
            if not await complete_async(entry.is_folder()):
                raise
            os.makedirs(lpath, exist_ok=True)
            return
        callback.set_size(opened.stat.size)

        async def download(file: Any) -> None:
            for span in opened.chunks(range(opened.stat.size)):
                with entry.errors():
                    data = await complete_async(opened.read(span))
                await in_thread(partial(file.write, data))
                callback.relative_update(len(data))

        if hasattr(lpath, "write"):
            return await download(lpath)
        if os.path.exists(lpath) and not os.path.isfile(lpath):
            with open(lpath, "wb") as device:
                return await download(device)
        target = os.path.realpath(lpath)
        os.makedirs(os.path.dirname(target), exist_ok=True)
        unfinished = os.path.join(os.path.dirname(target), f".quarry-{uuid.uuid4().hex}")
        try:
            with open(unfinished, "xb") as file:
                await download(file)
            os.replace(unfinished, target)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(unfinished)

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

        async def download(pair: Pair) -> None:
            if is_marker(pair.source) and plan.order != "any":
                await complete_async(_checkpoints.check_source(await self._entry(pair.source)))
            with callback.branched(*pair) as child:
                await self._get_file(*pair, callback=child)
            if not recursive and os.path.isdir(pair.target):
                warn_of_folder(pair.source)
            callback.relative_update(1)

        await self._markers_last(download, plan.pairs, options.get("batch_size"))

    # Files

    def _open(
        self, path: str, mode: str = "rb", block_size: int | None = None, autocommit: bool = True, **options: Any
    ) -> ReadFile | WriteFile:
        if mode not in ("rb", "wb", "xb", "ab"):
            raise NotImplementedError(f"an object is read or written whole: mode {mode!r} is not supported")
        entry = complete(self._locate(path))
        if mode == "rb":
            file = ReadFile(self, entry, block_size, options)
            if entry.name == METADATA and is_torch(self._caller):
                _outage.note_marker(entry, exists=True)
                # Any other program may load an earlier step only to evaluate it.
                if is_torchtitan(self._caller):
                    _saves.note_resume(entry)
            return file
        start = b""
        put_options = self._put_options(options, mode == "xb")
        if mode == "ab":
            start, put_options = complete(_writing.read_for_append(entry, put_options))
        if is_torch(self._caller):
            draft = Draft.begin_for_torch(entry, put_options, self._replace_checkpoints)
        else:
            draft = Draft.begin(entry, put_options, "any")
        with reported_to_trainer(self._caller, path):
            return WriteFile(self, complete(draft), self._caller, autocommit, start)

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        if mode not in ("wb", "xb", "ab") or not (compression := get_compression(os.fspath(path), compression)):
            return super().open(path, mode, block_size, cache_options, compression, **options)
        file = super().open(path, mode, **options)
        return CompressedFile(compr[compression](file, mode="w"), file)

    # Writes

    async def _pipe(self, path: Any, value: Any = None, **options: Any) -> list[None]:
        values = dict(path) if isinstance(path, Mapping) else {os.fspath(path): value}
        for are_markers in (False, True):
            if some := {name: data for name, data in values.items() if is_marker(os.fspath(name)) == are_markers}:
                await super()._pipe(some, **options)
        return [None] * len(values)

    async def _pipe_file(self, path: str, value: Any, mode: str = "overwrite", **options: Any) -> None:
        if self._intrans:
            await in_thread(partial(AbstractFileSystem.pipe_file, self, path, value, mode, **options))
        else:
            entry = await self._entry(path)
            await complete_async(_writing.put(entry, value, self._put_options(options, mode == "create")))

    async def _put_file(
        self, lpath: str, rpath: str, mode: str = "overwrite", callback: Any = DEFAULT_CALLBACK, **options: Any
    ) -> None:
        await self._upload(lpath, rpath, Plan([]), callback, mode, **options)

    async def _upload(
        self, lpath: str, rpath: str, plan: Plan, callback: Any, mode: str = "overwrite", **options: Any
    ) -> None:
        if os.path.isdir(lpath):
            return
        if self._intrans:
            await in_thread(partial(AbstractFileSystem.put_file, self, lpath, rpath, callback, mode, **options))
            return
        callback.set_size(size := os.path.getsize(lpath))
        put_options = self._put_options(options, mode == "create")
        entry = await self._entry(rpath)
        parts = Parts(beside=plan.keys_beside(entry.path))
        await complete_async(_writing.put_file(entry, lpath, put_options, plan.order, parts))
        callback.relative_update(size)

    async def _put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        plan = await plan_put(self, lpath, rpath, recursive, maxdepth)
        callback.set_size(len(plan.pairs))

        async def upload(pair: Pair) -> None:
            with callback.branched(*pair) as child:
                await self._upload(*pair, plan, child, **options)
            callback.relative_update(1)

        watches = await self._watch_targets(plan)
        await self._markers_last(upload, plan.pairs)
        await complete_async(_rules.warn_after_copy(watches))

    async def _cp_file(self, path1: str, path2: str, *, plan: Plan | None = None, **options: Any) -> ObjectStat | None:
        """Reads and puts, also during a transaction. Returns what it has read, or `None` for a folder.

        `plan` has the call's other files, if the caller copies the markers last.
        """
        source = await self._entry(path1)
        target = await self._entry(path2)
        try:
            opened = await complete_async(source.open())
        except (FileNotFoundError, IsADirectoryError):
            if await complete_async(source.is_folder()):
                return None
            raise
        kept = {"content_type": opened.stat.content_type, "metadata": opened.stat.metadata}
        put_options = self._put_options(kept | options, False)
        put_options["expected_length"] = opened.stat.size
        parts = Parts()
        if is_marker(source.key) and is_marker(target.key):
            listed = await complete_async(_checkpoints.copied_parts(source, target, plan.targets if plan else {}))
            parts = Parts(listed, plan.keys_beside(target.path) if plan else ())
            if opened.stat.modified and Rules.is_marker_by_name(target.key):
                metadata = dict(put_options.get("metadata") or {})
                put_options["metadata"] = Rules.with_save_time(metadata, opened.stat.modified)
        draft = await complete_async(Draft.begin(target, put_options, "markers last" if plan else "any", parts))
        try:
            for span in opened.chunks(range(opened.stat.size)):
                await complete_async(draft.write(await complete_async(opened.read(span))))
            await complete_async(draft.publish())
        finally:
            draft.abort()
        return opened.stat

    async def _copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        on_error: str | None = None,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        skips_missing = on_error == "ignore" or (on_error is None and recursive)
        plan = await plan_copy(self, path1, path2, recursive, maxdepth)
        if not plan.pairs and not recursive:
            warn_of_folder(path1)

        async def copy(pair: Pair) -> None:
            try:
                stat = await self._cp_file(*pair, plan=None if plan.order == "any" else plan, **options)
                if not stat and not recursive:
                    warn_of_folder(pair.source)
            except FileNotFoundError as error:
                # Only a source that has vanished is skipped, not a target's missing namespace or shard.
                if not skips_missing or error.filename != pair.source:
                    raise
                if on_error is None:
                    _rules.warn(f"{pair.source} is not copied, because it has vanished")

        watches = await self._watch_targets(plan)
        await self._markers_last(copy, plan.pairs)
        await complete_async(_rules.warn_after_copy(watches))

    async def _mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> None:
        """Copies, and then deletes exactly what it has copied. A source that has changed raises `ConflictError`."""
        source = self._strip_protocol(path1)
        target = self._strip_protocol(path2)
        if source == target:
            return
        if isinstance(source, str) and isinstance(target, str) and is_commit(source, target):
            draft = await self._entry(source)
            marker = await self._entry(target)
            return await complete_async(_saves.commit(draft, marker, self._put_options(options, False)))
        plan = await plan_copy(self, path1, path2, recursive, maxdepth)
        if not plan.pairs:
            raise _needs_recursive("moving", path1)
        await self._move_files(plan, recursive, options)
        if recursive and not maxdepth:
            await self._delete_folders(plan.folders)

    async def _move_files(self, plan: Plan, recursive: bool, options: dict[str, Any]) -> None:
        """Copies the files, waits for the uploads that the copies need, and then deletes the copied versions."""
        copied: dict[str, ObjectStat] = {}
        messages: list[str] = []

        async def copy(pair: Pair) -> None:
            if stat := await self._cp_file(*pair, plan=plan, **options):
                copied[pair.source] = stat
            elif not recursive:
                _rules.warn(f"{pair.source} is not moved, because a folder needs recursive=True")

        async def secure(pair: Pair) -> None:
            if message := await complete_async(_rules.secure_copy(*await self._entries(pair))):
                messages.append(message)

        source_watches = await complete_async(_rules.watch(await self._entries(source for source, _ in plan.pairs)))
        target_watches = await self._watch_targets(plan)
        await self._markers_last(copy, plan.pairs)
        await self._each(secure, [pair for pair in plan.pairs if pair.source in copied])
        if messages:
            _rules.warn(min(messages))
        await self._delete([*copied], copied)
        await complete_async(_rules.warn_after_removal(source_watches))
        await complete_async(_rules.warn_after_copy(target_watches))

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        with reported_to_trainer(self._caller, path2):
            sync(self.loop, self._mv, path1, path2, recursive, maxdepth, **options)

    async def _mv_file(self, path1: str, path2: str) -> None:
        await self._mv([path1], [path2])

    async def _watch_targets(self, plan: Plan) -> list[RunWatch]:
        targets = await self._entries(target for _, target in plan.pairs)
        return await complete_async(_rules.watch(entry for entry in targets if entry.objects.overwrite))

    async def _markers_last(
        self, transfer: Callable[[Pair], Awaitable[object]], pairs: list[Pair], at_once: int | None = None
    ) -> None:
        await self._each(transfer, [pair for pair in pairs if not is_marker(pair.target)], at_once)
        # One by one and in the order of their steps, since a run takes the last save for its newest.
        markers = [pair for pair in pairs if is_marker(pair.target)]
        await self._each(transfer, sorted(markers, key=lambda pair: step_of(self._parent(pair.target)) or 0), 1)

    # Deletes

    async def _rm_file(self, path: str, **_: Any) -> None:
        await self._remove([self._strip_protocol(path)])

    async def _rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        """Deletes in the cluster and in the origin. A namespace itself stays."""
        given = self._strip_protocol([path] if isinstance(path, str | os.PathLike) else [*path])
        if "" in given:
            raise PermissionError(errno.EPERM, "rm needs a namespace", "quarry://")
        if not recursive and not any(map(has_magic, given)):
            await complete_async(_rules.await_successors(await self._entries(given), self._prune_timeout))
            await self._remove(given)
        elif given:
            await self._remove_matches(given, recursive, maxdepth)

    async def _remove_matches(self, given: list[str], recursive: bool, maxdepth: int | None) -> None:
        """Deletes what folders and patterns select."""
        literal_paths = [path for path in given if not has_magic(path)]
        empties_folders = recursive and not maxdepth
        folder = await self._entry(given[0]) if len(given) == len(literal_paths) == 1 else None
        cluster_only = bool(folder and not maxdepth and await complete_async(_outage.is_only_in_cluster(folder)))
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
        await complete_async(_rules.await_successors(entries, self._prune_timeout))
        if recursive and not self._cluster_only:
            named = await self._entries(literal_paths)
            await complete_async(_rules.await_uploads_beside(named, entries, self._removal_timeout))
        watches = await complete_async(_rules.watch(entries))
        await self._delete(paths, cluster_only=cluster_only)
        if empties_folders:
            await self._delete_folders([*literal_paths, *folders_above(paths).intersection(paths)])
        await complete_async(_rules.warn_after_removal(watches))

    async def _delete_folders(self, paths: Iterable[str]) -> int:
        """Deletes the objects by which S3 tools mark the emptied folders `paths`, and returns their number."""
        folders = {path for path in paths if path}
        outermost = await self._entries(path for path in folders if self._parent(path) not in folders)
        return sum([await complete_async(entry.delete_folders()) for entry in outermost])

    async def _remove(self, paths: list[str]) -> None:
        """Deletes objects that must exist."""
        for path in await self._delete(paths):
            if await self._isdir(path):
                raise _needs_recursive("removing", path)
            raise FileNotFoundError(errno.ENOENT, "no such object", path)

    async def _delete(
        self, paths: list[str], only: dict[str, ObjectStat] | None = None, cluster_only: bool = False
    ) -> list[str]:
        """Deletes markers before their shards, and returns the paths that name no object."""
        results: dict[str, str | None] = {}

        async def locate(path: str) -> Entry:
            entry = await self._entry(path)
            return entry.in_cluster if cluster_only else entry

        async def delete(path: str) -> None:
            entry = await locate(path)
            results[path] = await complete_async(entry.delete(only[path]) if only else _outage.delete(entry))
            _outage.note_marker(entry, exists=False)

        async def release(shard: str) -> None:
            await complete_async(_checkpoints.release_shards(await locate(shard)))

        await self._each(delete, [path for path in paths if covered_prefix(path)])
        others = [path for path in paths if not covered_prefix(path)]
        for marker in [path for path, result in results.items() if result == "pending"]:
            prefix = covered_prefix(marker)
            if prefix and any(path.startswith(prefix) for path in others):
                raise _checkpoints.pending_error(marker)
        # One shard per folder suffices to check that the folder's marker is gone.
        await self._each(release, {self._parent(path): path for path in paths if is_shard(path)}.values())
        await self._each(delete, others)
        if pending := [path for path, result in results.items() if result == "pending"]:
            message = f"the cluster is still removing {len(pending)} objects from the origin, such as {min(pending)}"
            _rules.warn(message)
        return [path for path, result in results.items() if result is None]


def _needs_recursive(action: str, path: object) -> IsADirectoryError:
    return IsADirectoryError(errno.EISDIR, f"{action} a folder needs recursive=True", path)


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error
