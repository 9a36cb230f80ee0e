"""The saves of torch, and how one replaces the checkpoint of a step after a rollback.

Torch would write over the old shards. They stay whole instead: the new ones get names of their own, and
`.metadata.tmp` is changed to refer to those. The old ones go after torch has renamed it to `.metadata`.

A shard here is a `.distcp` file of tensors. One with such a name of its own is staged until a marker (`.metadata`)
refers to it. A save calls `begin`, `prepare_shard` for each shard, `put_draft` for `.metadata.tmp`, and `commit` for
the rename. A rollback is torchtitan's resuming from an earlier step, after which it saves the later ones again.
"""

import errno
import secrets
import sys
import warnings
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from .._core.calls import Steps
from .._native import RunWatch
from .._object_stat import ObjectStat
from .._objects import handles
from .._objects.options import PutOptions, Terms
from ..errors import ConflictError, InvalidArgumentError, QuarryError
from . import _checkpoints, _copies, _outage, _rules
from ._entry import Entry, Memory
from ._names import METADATA, SAVED_SHARD, TORCH_SHARD, is_marker, parts_in, renamed, step_of

_REPLACE_TIMEOUT = 600.0
"""How long the new `.metadata` waits for the origin to delete the old one, in seconds."""


class _Load(NamedTuple):
    step: int
    loaded_at: datetime


_loads: Memory[_Load] = Memory()
"""For each run, torchtitan's last load in this process."""
_watches: Memory[list[RunWatch]] = Memory()
"""For each draft that is to replace a marker, its run as it was before torch deleted that marker."""


def note_resume(marker: Entry) -> None:
    if (step := step_of(marker.parent.key)) is not None:
        _loads.set(marker.parent.parent, _Load(step, datetime.now(UTC)))


def begin(folder: Entry) -> Steps[None]:
    """Removes what an earlier attempt has left and no rank of this save replaces."""
    stats = yield from folder.records()
    if not stats or any(is_marker(stat.key) for stat in stats):
        return
    yield from _copies.drop_waiting(folder.child(METADATA))
    distributed = sys.modules.get("torch.distributed")
    if distributed is None:
        # The option `caller` can name torch in a process without it, which does not know the job's ranks.
        return
    rank, size = (distributed.get_rank(), distributed.get_world_size()) if distributed.is_initialized() else (0, 1)
    if rank != 0:
        return

    # Each rank replaces its own leftover. Rank 0 deletes those of ranks that this job no longer has.
    orphans = []
    for stat in stats:
        match = SAVED_SHARD.fullmatch(stat.key.removeprefix(folder.prefix))
        if match and int(match["rank"]) >= size and _checkpoints.is_local(stat):
            orphans.append(stat)
    if orphans and not (yield from _checkpoints.may_hide_checkpoint(folder)):
        for stat in orphans:
            with suppress(ConflictError):
                yield from folder.at_key(stat.key).delete(stat)


def check_wait(shard: Entry, options: PutOptions) -> None:
    """Refuses a `wait_for_origin` that the marker's put would refuse, by when torch has deleted the old marker."""
    terms = Terms(**options)
    native = shard.objects._native.with_options(terms)
    uploads_at_once = native.uploads_at_once if terms.upload is None else terms.upload == "auto"
    if terms.wait_for_origin is not None and not uploads_at_once:
        need = 'upload="auto"' if shard.objects.origin else "a namespace with an origin"
        raise InvalidArgumentError(f"wait_for_origin needs {need} to save {shard.parent.path}")


def prepare_shard(shard: Entry, options: PutOptions, may_replace: bool) -> Steps[tuple[Entry, PutOptions]]:
    """Returns where the shard goes, and the options of its put."""
    marker = yield from _marker_to_replace(shard, may_replace)
    if not marker:
        options = yield from _checkpoints.prepare(shard, options)
    stem = shard.key.removesuffix("distcp")
    for leftover in (yield from _staged(shard, f"{stem}save-", marker)):
        if not marker and not _checkpoints.is_local(leftover):
            yield from _checkpoints.release_shards(shard)
        yield from shard.at_key(leftover.key).delete(leftover)
    if not marker:
        return shard, options
    staged = shard.at_key(f"{stem}save-{secrets.token_hex(8)}.distcp")
    return staged, (yield from _checkpoints.make_way(staged, options))


def put_draft(draft: Entry, content: bytes, options: PutOptions, may_replace: bool) -> Steps[None]:
    """Puts `.metadata.tmp`. Torch deletes the old `.metadata` next, so this is the last chance to refuse."""
    marker = yield from _marker_to_replace(draft, may_replace)
    options = yield from (_checkpoints.make_way if marker else _checkpoints.prepare)(draft, options)
    names = {}
    for stat in (yield from _staged(draft, draft.parent.prefix, marker)):
        name = stat.key.removeprefix(draft.parent.prefix)
        names[f"{name.partition('.')[0]}.distcp"] = name
    if marker:
        if missing := sorted(filter(TORCH_SHARD.fullmatch, parts_in(content) - names.keys())):
            raise FileNotFoundError(errno.ENOENT, "the save lacks a shard", draft.sibling(missing[0]).path)
        # This raises while the origin is away: the delete would stay pending, and keep the new marker out.
        if not _checkpoints.is_local(marker):
            yield from draft.parent.with_origin.is_folder()
    with draft.errors():
        yield from handles.put(draft.objects, draft.key, renamed(content, names) if names else content, **options)

    # The old checkpoint may be uploaded while the new one stays in the cluster, or even expires.
    if marker:
        _watches.set(draft, (yield from _rules.watch([draft.sibling(METADATA)])))
    else:
        _watches.drop(draft)


def commit(draft: Entry, marker: Entry, options: PutOptions) -> Steps[None]:
    """Renames `draft` to `marker`, deletes the shards that this leaves without use, and warns of a weakened run."""
    opened = yield from draft.open()
    content = yield from opened.read(range(opened.stat.size))
    referenced = parts_in(content)
    replaces = any(match and match["save"] for match in map(SAVED_SHARD.fullmatch, referenced))
    options = PutOptions(content_type=opened.stat.content_type, metadata=opened.stat.metadata) | options
    if replaces:
        options["timeout"] = _REPLACE_TIMEOUT
    yield from _checkpoints.put_marker(marker, content, options)
    yield from draft.delete(opened.stat)
    try:
        if referenced and marker.name == METADATA:
            yield from _delete_unused_shards(marker.parent, referenced, replaces)
    except (QuarryError, OSError) as error:
        message = f"{marker.parent.path} is complete, but shards of an earlier save remain in it: {error}"
        warnings.warn(message, RuntimeWarning, stacklevel=1)

    if watches := _watches.get(draft):
        _watches.drop(draft)
        yield from _rules.warn_after_copy(watches)


def _delete_unused_shards(folder: Entry, referenced: set[str], replaces: bool) -> Steps[None]:
    cluster_only = folder.cluster_only or not replaces
    _, stats = yield from handles.list_folder(folder.objects, folder.prefix, cluster_only=cluster_only)
    by_name = {stat.key.removeprefix(folder.prefix): stat for stat in stats}
    # The markers of single ranks may name the others.
    if any(is_marker(name) for name in by_name.keys() - {METADATA}):
        return
    unused = [stat for name, stat in by_name.items() if name not in referenced and SAVED_SHARD.fullmatch(name)]
    if keys := [stat.key for stat in unused if replaces or _checkpoints.is_local(stat)]:
        yield from handles.delete_many(folder.objects, keys, include_origin_only=not cluster_only)


def _marker_to_replace(entry: Entry, may_replace: bool) -> Steps[ObjectStat | None]:
    """Returns the folder's `.metadata`, if it has one that this save may replace.

    The save may do so with `may_replace`, or after a rollback: if the marker already existed when this process loaded
    an earlier step.
    """
    step = step_of(entry.parent.key)
    load = _loads.get(entry.parent.parent)
    rolled_back_at = load.loaded_at if load and step is not None and load.step < step else None
    if not may_replace and not rolled_back_at:
        return None
    marker = yield from _outage.stat_for_write(entry.sibling(METADATA))
    is_abandoned = marker and marker.modified and rolled_back_at and marker.modified <= rolled_back_at
    return marker if may_replace or is_abandoned else None


def _staged(entry: Entry, prefix: str, marker: ObjectStat | None) -> Steps[list[ObjectStat]]:
    """The shards beside `entry` whose keys start with `prefix`, that have a name of their own and no marker."""
    _, stats = yield from handles.list_folder(entry.objects, prefix, cluster_only=True)
    by_name = {stat.key.removeprefix(entry.parent.prefix): stat for stat in stats}
    names = {name for name in by_name if (match := SAVED_SHARD.fullmatch(name)) and match["save"]}
    if names and marker:
        names -= parts_in((yield from handles.get(entry.objects, marker.key)) or b"")
    return [by_name[name] for name in sorted(names)]
