"""What all operations share: the options, the way from a path to its `Entry`, and running many actions at once."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar, cast

from fsspec.asyn import AsyncFileSystem, get_loop

from ..._checkpoints import by_url
from ..._checkpoints.by_url import Pair, Plan
from ..._core.calls import Steps, complete_async
from ..._core.settings import Location, Options, Settings, resolve
from ..._native import Rules, RunWatch
from ..._objects.entry import Entry
from ..._objects.options import UPLOAD_TIMEOUT, PutOptions
from ...errors import InvalidArgumentError
from .._callers import Caller, check_caller, is_torchtitan
from .._lightning import keep_scheme_in_lightning

T = TypeVar("T")

_PUT_OPTIONS = ("copies", "upload", "ttl", "wait_for_origin", "content_type", "metadata")
_TRANSFERS_AT_ONCE = 16
_SMALL_AT_ONCE = 128
"""Enough small objects at once to fill the client's batches."""


class Base(AsyncFileSystem):
    """Holds all state of a file system. `QuarryFileSystem` describes the options."""

    protocol: str = "quarry"
    """The scheme of its URLs."""
    _loop: asyncio.AbstractEventLoop | None
    _pid: int

    def __init__(
        self,
        cluster: Location | None = None,
        *,
        cluster_only: bool = False,
        replace_checkpoints: bool = False,
        prune_timeout: float | None = None,
        batch_size: int | None = None,
        caller: Caller = "detect",
        _opened_by_torchtitan: bool = False,
        **options: Any,
    ) -> None:
        check_caller(caller)
        # A process that Lightning spawns unpickles its file system, and resolves no URL before its search.
        keep_scheme_in_lightning()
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

        # The base class accepts any option, so a misspelt one must be refused here.
        self._connection = cast(
            Options, {name: options.pop(name) for name in Options.__annotations__ if name in options}
        )
        self._defaults = {name: options.pop(name) for name in _PUT_OPTIONS if name in options}
        if unknown := options.keys() - {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time"}:
            raise TypeError(f"unknown options of the quarry file system: {', '.join(sorted(unknown))}")
        if batch_size is not None and batch_size < 1:
            raise InvalidArgumentError(f"batch_size must be at least 1, found {batch_size}")

        self._small_at_once = batch_size or _SMALL_AT_ONCE
        super().__init__(batch_size=batch_size or _TRANSFERS_AT_ONCE, **options)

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
        # A cached instance may be older than the import of Lightning.
        keep_scheme_in_lightning()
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
        # Calls ignore unknown options, because fsspec passes its own. An object must not lose its TTL in that way.
        if "hold" in given:
            raise TypeError("unknown option hold: pass ttl")
        options = self._defaults | {name: given[name] for name in _PUT_OPTIONS if name in given}
        options |= given.get("_condition") or {}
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
            # No action may go on after the call has raised.
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)
            raise

    async def _markers_last(
        self, transfer: Callable[[Pair], Awaitable[object]], plan: Plan, at_once: int | None = None
    ) -> None:
        # All files go first, because a marker's list may name some outside its folder.
        await self._each(transfer, [pair for pair in plan.pairs if pair.target not in plan.parts], at_once)
        await self._each(transfer, plan.markers, 1)

    async def _store(
        self,
        transfer: Callable[[Pair], Awaitable[object]],
        plan: Plan,
        open_source: by_url.OpenSource,
        options: dict[str, Any],
        at_once: int | None = None,
        is_deferred: bool = False,
    ) -> None:
        """Like `_markers_last` for targets in namespaces, which may have checkpoints. It sets `plan.conditions`.

        `is_deferred` says that a transaction publishes the transfers.
        """
        overwrites = by_url.Overwrites(plan, open_source)

        async def examine(pair: Pair) -> None:
            marker = await self._entry(pair.target)
            await complete_async(overwrites.examine(pair.target, marker, lambda: self._put_options(options, False)))

        if options.get("mode") != "create":
            await self._each(examine, plan.markers)
        for overwrite in overwrites.outermost_first():
            if is_deferred:
                self.transaction.files.append(overwrite)
            else:
                await complete_async(overwrite.retract())

        await self._markers_last(transfer, plan, at_once)
        if not is_deferred:
            await overwrites.remove_replaced_files()

    async def _watch_targets(self, plan: Plan) -> list[RunWatch]:
        """Examines the runs in which `plan` may replace files."""
        targets = await self._entries(target for _, target in plan.pairs)
        return await complete_async(by_url.watch(entry for entry in targets if entry.objects.overwrite))
