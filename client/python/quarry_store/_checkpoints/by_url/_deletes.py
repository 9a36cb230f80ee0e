"""Deletes a checkpoint's marker (`.metadata`) before its parts, so that no partial checkpoint looks complete.

The native `Rules` decide the order. A delete is "pending" while the origin may still have the object.
"""

from collections.abc import Awaitable, Callable, Iterable

from ..._core.calls import complete_async
from ..._native import Rules
from ..._object_stat import ObjectStat
from ..._objects.entry import Entry
from . import _markers, _outage, _rules
from ._names import is_marker, is_shard


async def delete_in_order(
    paths: list[str],
    only: dict[str, ObjectStat] | None,
    locate: Callable[[str], Awaitable[Entry]],
    each: Callable[[Callable[[str], Awaitable[object]], Iterable[str]], Awaitable[None]],
) -> list[str]:
    """Returns the paths that name no object. `only` has the versions to delete, and `each` runs many at once."""
    results: dict[str, str | None] = {}

    async def delete(path: str) -> None:
        entry = await locate(path)
        results[path] = await complete_async(entry.delete(only[path]) if only else _outage.delete(entry))
        _outage.note_marker(entry, exists=False)

    async def release(shard: str) -> None:
        await complete_async(_markers.release_shards(await locate(shard)))

    pending: list[str] = []
    for indices in Rules.delete_rounds(paths):
        # While the origin still has a marker, deleting its parts would leave a checkpoint that only looks complete.
        if pending:
            raise _markers.pending_error(min(pending))
        due = [paths[index] for index in indices]
        # Even a marker without parts beside it goes first, because its list may name files in other folders.
        await each(delete, filter(is_marker, due))
        # One shard per folder suffices to check that the folder's marker is gone.
        await each(release, {path.rpartition("/")[0]: path for path in due if is_shard(path)}.values())
        await each(delete, [path for path in due if not is_marker(path)])
        pending = [path for path in due if results[path] == "pending"]

    if pending:
        message = f"the cluster is still removing {len(pending)} objects from the origin, such as {min(pending)}"
        _rules.warn(message)
    return [path for path, result in results.items() if result is None]
