"""Stores bytes (`pipe`) and local files (`put`), and prepares their folder (`makedirs`).

A checkpoint's marker (`.metadata`) is stored after the other files of its call. During a transaction (`_intrans`),
writes go through fsspec's blocking methods, which open a file that the transaction publishes at its end.
"""

import os
from collections.abc import Mapping
from functools import partial
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.asyn import sync
from fsspec.callbacks import DEFAULT_CALLBACK

from ..._checkpoints import by_url
from ..._checkpoints.by_url import Pair, Plan
from ..._core.calls import complete, complete_async, in_thread
from .._callers import is_opening_file, is_torch, reported_to_trainer
from .._plan import plan_put
from .base import Base

_SMALL_BYTES_MAX = 64 << 10
"""The puts of values up to this length share their writes."""


def _is_small(value: Any) -> bool:
    length = len(value) if isinstance(value, bytes | bytearray) else getattr(value, "nbytes", None)
    return length is not None and length <= _SMALL_BYTES_MAX


class Writes(Base):
    async def _pipe(self, path: Any, value: Any = None, **options: Any) -> list[None]:
        values = dict(path) if isinstance(path, Mapping) else {os.fspath(path): value}
        plan = Plan([Pair(name, self._strip_protocol(name)) for name in values])
        at_once = options.pop("batch_size", None)
        # A transaction writes each file in a thread.
        if not at_once and not self._intrans and all(map(_is_small, values.values())):
            at_once = self._small_at_once

        async def store(pair: Pair) -> None:
            condition = plan.conditions.get(pair.target)
            await self._pipe_file(pair.source, values[pair.source], _condition=condition, **options)

        await self._store(store, plan, lambda it: by_url.open_data(values[it]), options, at_once, self._intrans)
        return [None] * len(values)

    async def _pipe_file(self, path: str, value: Any, mode: str = "overwrite", **options: Any) -> None:
        if self._intrans:
            await in_thread(partial(AbstractFileSystem.pipe_file, self, path, value, mode, **options))
        else:
            entry = await self._entry(path)
            await complete_async(by_url.put(entry, value, self._put_options(options, mode == "create")))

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
                await self._upload(*pair, plan, child, _condition=plan.conditions.get(pair.target), **options)
            callback.relative_update(1)

        watches = await self._watch_targets(plan)
        await self._store(upload, plan, by_url.open_file, options, is_deferred=self._intrans)
        await complete_async(by_url.warn_after_copy(watches))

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
        await complete_async(by_url.put_file(entry, lpath, put_options, plan))
        callback.relative_update(size)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Raises `FileNotFoundError` if the namespace does not exist. Folders are not stored."""
        with reported_to_trainer(self._caller, path):
            sync(self.loop, self._makedirs, path, exist_ok)
            # Each rank of a save calls this before it writes.
            if self._strip_protocol(path) and is_torch(self._caller) and not is_opening_file():
                complete(by_url.begin_save(complete(self._locate(path))))

    async def _makedirs(self, path: str, exist_ok: bool = False) -> None:
        if self._strip_protocol(path):
            await self._entry(path)

    async def _mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        """Checks that the namespace exists. Folders are not stored."""
        await self._makedirs(path)
