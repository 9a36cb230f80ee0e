"""Copies and moves objects. The cluster cannot rename, so this process reads each object and puts it again.

`_plan` decides which file goes where. `by_url` decides when the source of a move may be deleted, and warns if a call
has harmed the checkpoints of a run.
"""

import asyncio
import logging
from typing import Any

from fsspec.asyn import sync

from ..._checkpoints import by_url
from ..._checkpoints.by_url import Pair, Plan
from ..._core.calls import Steps, complete_async
from ..._object_stat import ObjectStat
from .._callers import reported_to_trainer
from .._plan import plan_copy, warn_of_folder
from .deletes import Deletes, needs_recursive

_NOTICE_AFTER = 2.0
_logger = logging.getLogger("quarry_store")


class Moves(Deletes):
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
                given: dict[str, Any] = options | {"_condition": plan.conditions.get(pair.target)}
                stat = await self._cp_file(*pair, plan=None if plan.order == "any" else plan, **given)
                if not stat and not recursive:
                    warn_of_folder(pair.source)
            except FileNotFoundError as error:
                # Only a source that has vanished is skipped, not a target's missing namespace or shard.
                if not skips_missing or error.filename != pair.source:
                    raise
                if on_error is None:
                    by_url.warn(f"{pair.source} is not copied, because it has vanished")

        watches = await self._watch_targets(plan)
        await self._store(copy, plan, self._open_source, options)
        await complete_async(by_url.warn_after_copy(watches))

    def _open_source(self, path: str) -> Steps[by_url.Source]:
        return (yield from by_url.open_object((yield from self._locate(path))))

    async def _cp_file(self, path1: str, path2: str, *, plan: Plan | None = None, **options: Any) -> ObjectStat | None:
        """Reads and puts, also during a transaction. Returns what it has read, or `None` for a folder.

        `plan` has the call's other files, if the caller copies the markers last.
        """
        source = await self._entry(path1)
        target = await self._entry(path2)
        opened = await complete_async(source.open_unless_folder())
        if opened is None:
            return None

        kept = {"content_type": opened.stat.content_type, "metadata": opened.stat.metadata}
        put_options = self._put_options(kept | options, False)
        put_options["expected_length"] = opened.stat.size

        draft = await complete_async(by_url.Draft.begin_copy(source, opened.stat, target, put_options, plan))
        try:
            for span in opened.chunks(range(opened.stat.size)):
                await complete_async(draft.write(await complete_async(opened.read(span))))
            await complete_async(draft.publish())
        finally:
            # This does nothing to a published object.
            draft.abort()
        return opened.stat

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        """Copies, and then deletes exactly what it has copied. A source that has changed raises `ConflictError`."""
        with reported_to_trainer(self._caller, path2):
            sync(self.loop, self._mv, path1, path2, recursive, maxdepth, **options)

    async def _mv_file(self, path1: str, path2: str) -> None:
        await self._mv([path1], [path2])

    async def _mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> None:
        source = self._strip_protocol(path1)
        target = self._strip_protocol(path2)
        if source == target:
            return

        # Torch ends a save by renaming `.metadata.tmp`.
        if isinstance(source, str) and isinstance(target, str) and by_url.is_commit(source, target):
            draft = await self._entry(source)
            marker = await self._entry(target)
            removals = await complete_async(by_url.commit_save(draft, marker, self._put_options(options, False)))
            return await by_url.finish_in_background(removals)

        plan = await plan_copy(self, path1, path2, recursive, maxdepth)
        if not plan.pairs:
            raise needs_recursive("moving", path1)
        await self._move_files(plan, recursive, options)
        if recursive and not maxdepth:
            await self._delete_folders(plan.folders)

    async def _move_files(self, plan: Plan, recursive: bool, options: dict[str, Any]) -> None:
        """Copies the files, waits for the uploads that the copies need, and then deletes the copied versions."""
        copied: dict[str, ObjectStat] = {}
        messages: list[str] = []

        async def copy(pair: Pair) -> None:
            if stat := await self._cp_file(*pair, plan=plan, _condition=plan.conditions.get(pair.target), **options):
                copied[pair.source] = stat
            elif not recursive:
                by_url.warn(f"{pair.source} is not moved, because a folder needs recursive=True")

        async def secure(pair: Pair) -> None:
            if message := await complete_async(by_url.secure_copy(*await self._entries(pair))):
                messages.append(message)

        source_watches = await complete_async(by_url.watch(await self._entries(source for source, _ in plan.pairs)))
        target_watches = await self._watch_targets(plan)
        await self._store(copy, plan, self._open_source, options)

        # A source may be the only version in the origin until its copy is uploaded.
        reason = "mv waits, because the sources stay until the origin has their copies"
        notice = asyncio.get_running_loop().call_later(_NOTICE_AFTER, _logger.warning, reason)
        try:
            await self._each(secure, [pair for pair in plan.pairs if pair.source in copied])
        finally:
            notice.cancel()
        if messages:
            by_url.warn(min(messages))

        await self._delete([*copied], copied)
        await complete_async(by_url.warn_after_removal(source_watches))
        await complete_async(by_url.warn_after_copy(target_watches))
