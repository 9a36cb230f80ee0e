"""Calls the client's rules for moves and deletes, and reports their results as a file system does.

The native `Rules` keep a move or delete from losing checkpoints. A `RunWatch` records how safely a run's checkpoints
are stored before a change, and returns warnings afterwards if the change has harmed them.
"""

import asyncio
import errno
import warnings
from collections.abc import Iterable

from ..._core.calls import Steps, complete_async, step
from ..._native import Objects, Rules, RunWatch
from ..._objects.entry import Entry
from ..._objects.options import UPLOAD_TIMEOUT, Terms
from . import _outage

FOREGROUND_WAIT = 10.0
"""For this many seconds, a call waits for the upload that lets it delete a replaced save."""

_background: set[asyncio.Future[None]] = set()
"""An event loop keeps only weak references to its tasks."""


def warn(message: str) -> None:
    # The caller's frames are on another thread, so no `stacklevel` could point to its line.
    warnings.warn(message, RuntimeWarning, stacklevel=1)


def secure_copy(source: Entry, target: Entry) -> Steps[str | None]:
    """Waits until the source of a move may be deleted. Returns a warning if the copy is less safe."""
    call = Rules.secure_copy(source.objects._native, source.key, target.objects._native, target.key, UPLOAD_TIMEOUT)
    with target.errors():
        return (yield from step(call))


def await_successors(removed: Iterable[Entry], timeout: float) -> Steps[None]:
    """Before the origin's last checkpoint of a run is removed, waits until a later one is uploaded.

    Raises `OSError` after `timeout` seconds, or at once if the origin has just failed.
    """
    for root, keys in _by_namespace(removed):
        call = Rules.await_successors(_handle(root), keys, 0 if _outage.is_away(root) else timeout)
        with root.errors():
            refusal = yield from step(call)
        if refusal:
            folder, reason = refusal
            raise OSError(errno.EBUSY, reason, root.at_key(folder).path)


def await_uploads_beside(named: list[Entry], removed: list[Entry], timeout: float, overwrites: bool) -> Steps[bool]:
    """Before a recursive `rm`, waits for the uploads that may replace its targets in the origin.

    Returns whether the targets may go. If not, it warns, because an exception would end the training, or raises for
    a caller that `overwrites`. `named` has the arguments that are no patterns.
    """
    for root, keys in _by_namespace(removed):
        targets = keys + [entry.key for entry in named if entry.objects.name == root.objects.name]
        call = Rules.before_removal(root.objects._native, targets, keys, 0 if _outage.is_away(root) else timeout)
        if message := (yield from step(call)):
            path = root.at_key(min(keys)).path
            if overwrites:
                raise OSError(errno.EBUSY, f"nothing is deleted: {message}", path)
            warn(f"nothing is deleted, and {path} stays until you repeat the rm: {message}")
            return False
    return True


def remove_unused_files(marker: Entry, kept: set[str], is_overwritten: bool, is_save: bool) -> Steps[None]:
    """Deletes the files of the save that `marker` has replaced. Those of an overwritten one wait for its upload.

    `kept` has the keys that the call has written. Only a save deletes the shards of another program.
    """
    terms = Terms(cluster_only=marker.cluster_only, include_origin_only=is_save and not marker.cluster_only)
    timeout = UPLOAD_TIMEOUT if is_overwritten else None
    call = Rules.remove_unused_files(marker.objects._native.with_options(terms), marker.key, kept, timeout)
    if message := (yield from step(call)):
        warn(message)


async def finish_in_background(removals: Iterable[Steps[None]]) -> None:
    """Lets `removals` go on after `FOREGROUND_WAIT`, because a trainer must not wait for a long upload."""
    tasks = [asyncio.ensure_future(complete_async(steps)) for steps in removals]
    for task in tasks:
        _background.add(task)
        task.add_done_callback(_background.discard)
    if tasks:
        done, _ = await asyncio.wait(tasks, timeout=FOREGROUND_WAIT)
        for task in done:
            task.result()


def watch(changed: Iterable[Entry]) -> Steps[list[RunWatch]]:
    """Examines the runs of the objects that are about to be replaced or deleted."""
    watches = []
    for root, keys in _by_namespace(changed):
        watches.append((yield from step(RunWatch.begin(_handle(root), keys))))
    return watches


def warn_after_copy(watches: Iterable[RunWatch]) -> Steps[None]:
    for watched in watches:
        for message in (yield from step(watched.after_copy())):
            warn(message)


def warn_after_removal(watches: Iterable[RunWatch]) -> Steps[None]:
    for watched in watches:
        for message in (yield from step(watched.after_removal())):
            warn(message)


def _by_namespace(entries: Iterable[Entry]) -> Iterable[tuple[Entry, list[str]]]:
    """Returns the root folder of each namespace, with the keys of its entries."""
    groups: dict[str, tuple[Entry, list[str]]] = {}
    for entry in entries:
        _, keys = groups.setdefault(entry.objects.name, (entry, []))
        keys.append(entry.key)
    return [(entry.at_key(""), keys) for entry, keys in groups.values()]


def _handle(root: Entry) -> Objects:
    return root.objects._native.with_options(Terms(cluster_only=root.cluster_only or _outage.is_away(root)))
