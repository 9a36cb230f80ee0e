"""Answers a trainer's questions while the origin is away, from the cluster and from what this process has seen.

A question raises the origin's error if a guess could make a trainer start over, or hide a file of a data set.

The origin is "away" for a while after it has failed a request. Each question has two forms: `ask` includes the origin,
and notes in `_runs` which steps a run has. `fallback` uses the cluster and those notes, and raises `_NoAnswerError` if
they do not suffice.
"""

import time
import warnings
from collections.abc import Callable, Iterable
from typing import Literal, TypeAlias, TypeVar

from ..._core.calls import Steps
from ..._object_stat import ObjectStat
from ..._objects.entry import Details, Entry, Memory, folder_details
from ...errors import OriginError, UnavailableError
from ._names import METADATA, step_of

T = TypeVar("T")
SeenSteps: TypeAlias = dict[str, bool | None]
"""Whether each step folder of a run has `.metadata`; `None` if that was never asked."""

ASK_AGAIN_AFTER = 30.0
"""For this many seconds after a failure, the fallback comes first, so that not every question waits for a timeout."""
_ENDS_OF_SAVES = (METADATA, "model.safetensors.index.json")
"""The files by which torchtitan tells a checkpoint from a failed save."""

_failed_at: Memory[float] = Memory()
_runs: Memory[SeenSteps] = Memory()
"""The steps seen in each folder. An empty dictionary means that the folder was seen to be empty."""


class _NoAnswerError(Exception):
    """Only the origin can answer."""


def is_away(entry: Entry) -> bool:
    """Whether the namespace's origin has just failed."""
    failed_at = _failed_at.get(entry.at_key(""))
    return failed_at is not None and time.monotonic() - failed_at < ASK_AGAIN_AFTER


def _answer(entry: Entry, ask: Steps[T], fallback: Callable[[Entry], Steps[T]]) -> Steps[T]:
    """Runs `ask`. If the origin fails, runs `fallback` on the cluster alone."""
    if entry.cluster_only or not entry.objects.origin:
        return (yield from ask)
    if is_away(entry):
        try:
            return (yield from fallback(entry.in_cluster))
        except _NoAnswerError:
            pass
    try:
        return (yield from ask)
    except (UnavailableError, OriginError) as error:
        # If the cluster is what has failed, the fallback fails too.
        try:
            answer = yield from fallback(entry.in_cluster)
        except _NoAnswerError:
            raise error from None
        _failed_at.set(entry.at_key(""), time.monotonic())
        message = f"the origin of {entry.objects.name} is unreachable, so what only it has is left out: {error}"
        warnings.warn(message, RuntimeWarning, stacklevel=1)
        return answer


def stat_for_write(entry: Entry) -> Steps[ObjectStat | None]:
    """Ignores an origin that is away, as a put does. A clash with its objects shows later as a conflict."""
    return (yield from _answer(entry, entry.stat(), Entry.record))


def note_marker(marker: Entry, exists: bool) -> None:
    """Remembers whether a step has its `.metadata`. Ignores any other file."""
    folder = marker.parent
    if marker.name == METADATA and folder.key and step_of(folder.key) is not None:
        # A missing marker alone says nothing about the run's other steps.
        if (seen := _runs.get(folder.parent)) is not None:
            seen[folder.name] = exists
        elif exists:
            _runs.set(folder.parent, {folder.name: True})


def info(entry: Entry) -> Steps[Details]:
    def ask() -> Steps[Details]:
        if stat := (yield from entry.stat()):
            return entry.details(stat)
        if (yield from entry.is_folder()):
            return folder_details(entry.path)
        raise entry.missing()

    def fallback(entry: Entry) -> Steps[Details]:
        if stat := (yield from entry.record()):
            return entry.details(stat)
        if (yield from entry.is_folder()):
            return folder_details(entry.path)
        raise _NoAnswerError

    return (yield from _answer(entry, ask(), fallback))


def is_file(entry: Entry) -> Steps[bool]:
    def ask() -> Steps[bool]:
        exists = bool((yield from entry.stat()))
        if exists or not entry.cluster_only:
            note_marker(entry, exists)
        return exists

    def fallback(entry: Entry) -> Steps[bool]:
        if (yield from entry.record()):
            return True
        if entry.name in _ENDS_OF_SAVES and step_of(entry.parent.key) is not None:
            if entry.name == METADATA and _seen_steps(entry.parent.parent).get(entry.parent.name):
                return True
            # The cluster that got the first files of a save would also have got its last.
            if (yield from entry.parent.is_folder()):
                return False
        raise _NoAnswerError

    return (yield from _answer(entry, ask(), fallback))


def is_folder(entry: Entry) -> Steps[bool]:
    def ask() -> Steps[bool]:
        exists = yield from entry.is_folder()
        if not exists and not entry.cluster_only:
            _runs.set(entry, {})
        elif exists and not _seen_steps(entry):
            _runs.drop(entry)
        return exists

    def fallback(entry: Entry) -> Steps[bool]:
        if (yield from entry.is_folder()) or _remembered_steps(entry):
            return True
        if _runs.get(entry) is None:
            raise _NoAnswerError
        return False

    return (yield from _answer(entry, ask(), fallback))


def list_folder(entry: Entry) -> Steps[list[Details]]:
    def ask() -> Steps[list[Details]]:
        children = yield from entry.children()
        if not entry.cluster_only:
            if (steps := _steps_in(children)) or not children:
                _runs.set(entry, {name: _seen_steps(entry).get(name) for name in steps})
            else:
                _runs.drop(entry)
        return children

    def fallback(entry: Entry) -> Steps[list[Details]]:
        children = yield from entry.children()
        steps = _steps_in(children)
        if _runs.get(entry) is None:
            # Without notes, the cluster's listing is safe only if it has a checkpoint to resume from.
            for name in reversed(steps):
                if (yield from entry.child(f"{name}/{METADATA}").record()):
                    return children
            raise _NoAnswerError
        return children + [folder_details(entry.child(name).path) for name in _remembered_steps(entry) - {*steps}]

    return (yield from _answer(entry, ask(), fallback))


def is_only_in_cluster(folder: Entry) -> Steps[bool]:
    """Whether the origin is away and never got this step whole. Pruning such steps keeps room for the next saves."""

    def ask() -> Steps[bool]:
        yield from folder.is_folder()
        return False

    def fallback(folder: Entry) -> Steps[bool]:
        stats = yield from folder.records()
        markers = [stat for stat in stats if stat.key == folder.child(METADATA).key]
        if not stats or any(stat.state in ("uploading", "uploaded") for stat in markers or stats):
            raise _NoAnswerError
        return True

    return step_of(folder.key) is not None and (yield from _answer(folder, ask(), fallback))


def delete(entry: Entry) -> Steps[Literal["done", "pending"] | None]:
    """Deletes the cluster's object, even while the origin is away.

    The origin may have another object under the same key, which would then show. If the origin answers, that is deleted
    too.
    """
    result = yield from entry.in_cluster.delete()
    if entry.cluster_only or not entry.objects.origin:
        return result
    if result is None:
        return (yield from entry.delete())
    if result == "done" and (hidden := (yield from stat_for_write(entry))) and hidden.state is None:
        result = (yield from entry.delete(hidden)) or result
    return result


def _seen_steps(run: Entry) -> SeenSteps:
    return _runs.get(run) or {}


def _remembered_steps(run: Entry) -> set[str]:
    return {name for name, has_marker in [*_seen_steps(run).items()] if has_marker is not False}


def _steps_in(children: Iterable[Details]) -> list[str]:
    folders = (details["name"] for details in children if details["type"] == "directory")
    return [path.rpartition("/")[2] for path in folders if step_of(path) is not None]
