"""Makes the files that torch writes to a URL follow the protocol of `Saves`.

Torch gives the shards of every save the same names. Each gets a name of its own instead, and `.metadata.tmp` is changed
to refer to those. The ranks cannot tell each other these names, so the writer of `.metadata.tmp` takes the shards that
have appeared since its save began. If that leaves a choice, another save has written there too, and this one fails.

A shard here is a `.distcp` file of tensors, and the marker is `.metadata` or the `__RANK.metadata` of one rank. A save
calls `begin_save`, `prepare_shard` for each shard, `put_draft` for `.metadata.tmp`, and `commit_save` for the rename.

A save may replace a complete checkpoint after a rollback, which is torchtitan's resuming from an earlier step. Its
rename overwrites the marker, and the old shards go once the origin has the new marker.
"""

import errno
import sys
import threading
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from ..._core.calls import Steps
from ..._native import Rules, RunWatch
from ..._object_stat import ObjectStat
from ..._objects import handles
from ..._objects.entry import Entry, Memory
from ..._objects.options import PutOptions, Terms
from ...errors import ConflictError, InvalidArgumentError
from ..saves import Files, Saves, is_notice, leftovers_in, notice_for, shard_name
from . import _copies, _markers, _outage, _rules
from ._names import METADATA, SAVED_SHARD, TORCH_SHARD, is_marker, parts_in, step_of

_REPLACE_TIMEOUT = 600.0
"""How long the new `.metadata` waits for the origin to delete the old one, in seconds."""


class _Load(NamedTuple):
    step: int
    loaded_at: datetime


class _Draft(NamedTuple):
    """What the rename of a `.metadata.tmp` needs to know of its save."""

    replaces: bool
    """Whether the save has seen a marker that it is to replace."""
    may_replace: bool
    """Whether the marker may overwrite one that the save has not seen."""
    watches: list[RunWatch]
    """The run as it was before the replacement."""


_loads: Memory[_Load] = Memory()
"""For each run, torchtitan's last load in this process."""
_earlier: Memory[dict[int, Files]] = Memory()
"""For each folder and thread, the files that the folder had when that thread began its save."""
_drafts: Memory[_Draft] = Memory()


def begin_load(marker: Entry, is_origin_only: bool, is_resume: bool) -> Steps[None]:
    """Every rank of torch opens the marker. Without `is_resume`, it may load an earlier step only to evaluate it."""
    # Only a marker that the cluster does not have lacks the versions of its shards.
    if is_origin_only:
        yield from _markers.check_not_replaced(marker)
    _outage.note_marker(marker, exists=True)
    if is_resume and marker.name == METADATA and (step := step_of(marker.parent.key)) is not None:
        _loads.set(marker.parent.parent, _Load(step, datetime.now(UTC)))


def begin_save(folder: Entry) -> Steps[None]:
    """Notes what earlier attempts have left, and removes what no rank of this save will."""
    _drafts.drop(folder.child(f"{METADATA}.tmp"))
    with folder.errors():
        files = yield from _saves_in(folder).files()
    _earlier.get_or_set(folder, {})[threading.get_ident()] = files
    if not files or any(map(is_marker, files)):
        return
    yield from _copies.drop_waiting(folder.child(METADATA))
    distributed = sys.modules.get("torch.distributed")
    if distributed is None:
        # The option `caller` can name torch in a process without it, which does not know the job's ranks.
        return
    rank, size = (distributed.get_rank(), distributed.get_world_size()) if distributed.is_initialized() else (0, 1)
    if rank != 0:
        return

    # Each rank removes its own leftovers. Rank 0 removes those of ranks that this job no longer has.
    orphans = {}
    for name, stat in leftovers_in(files).items():
        if (match := SAVED_SHARD.fullmatch(name)) and int(match["rank"]) >= size:
            orphans[name] = stat
    with folder.errors():
        yield from _saves_in(folder).remove_leftovers(orphans)


def has_marker(marker: Entry) -> Steps[bool]:
    """Answers torch's `exists`. After `put_draft` it says no, because torch would delete the marker."""
    if _drafts.get(marker.at_key(f"{marker.key}.tmp")):
        return False
    return bool((yield from _outage.stat_for_write(marker)))


def check_wait(shard: Entry, options: PutOptions) -> None:
    """Refuses a `wait_for_origin` that the marker's put would refuse, by when the old marker may be deleted."""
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
        yield from _markers.check_incomplete(shard)
    saves = _saves_in(shard.parent)
    stem = _stem(shard.name)
    with shard.errors():
        leftovers = leftovers_in((yield from saves.files(f"{stem}.")))
        if marker and leftovers:
            leftovers = leftovers_in(leftovers, (yield from _markers.referred_to(shard, marker)))
        yield from saves.remove_leftovers(leftovers, marker.version if marker else None)
    return shard.sibling(shard_name(stem)), _markers.shard_options(shard, saves.create_once(options))


def put_draft(draft: Entry, content: bytes, options: PutOptions, may_replace: bool) -> Steps[None]:
    """Puts `.metadata.tmp`, or refuses the save."""
    # The markers of single ranks replace none, because they could not all do so at once.
    is_of_all_ranks = draft.name == f"{METADATA}.tmp"
    marker = (yield from _marker_to_replace(draft, may_replace)) if is_of_all_ranks else None
    if not marker:
        yield from _markers.check_incomplete(draft)
    elif not _markers.is_local(marker) and not (draft.objects.overwrite and _may_overwrite(draft, options)):
        # This raises while the origin is away: the delete would stay pending, and keep the new marker out.
        yield from draft.parent.with_origin.is_folder()
    taken = (yield from _markers.referred_to(draft, marker)) if marker else set()
    if names := (yield from _own_shards(draft, parts_in(content), taken)):
        renamed = Rules.with_files_renamed(content, names)
        if renamed is None:
            raise OSError(errno.EIO, "the file is no pickle of torch", draft.path)
        content = renamed
    options = yield from _markers.prepare_draft(draft, options)
    with draft.errors():
        yield from handles.put(draft.objects, draft.key, content, **options)

    # The old checkpoint may be uploaded while the new one stays in the cluster, or even expires.
    watches = (yield from _rules.watch([draft.sibling(METADATA)])) if marker else []
    _drafts.set(draft, _Draft(bool(marker), bool(marker) or (may_replace and is_of_all_ranks), watches))


def _own_shards(draft: Entry, wanted: set[str], taken: set[str]) -> Steps[dict[str, str]]:
    """For each of torch's names in `wanted`, returns the name under which this save has stored that shard.

    `taken` has the shards of a checkpoint that it replaces, which may have been saved since this save began.
    """
    saves = _saves_in(draft.parent)
    start = Rules.parts_prefix(draft.name.removesuffix(".tmp")) or ""
    with draft.errors():
        files = yield from saves.files(start)
        # Another save puts a notice for our shard before its own shard. A listing is no snapshot, so it takes a second.
        notices = {name for name in (yield from saves.files(start)) if is_notice(name)}
    earlier = (_earlier.get(draft.parent) or {}).pop(threading.get_ident(), None)
    if earlier is None:
        # A writer may end its save on another thread. Its own ranks have then put the notices, as far as it can tell.
        earlier = {name: stat for name, stat in files.items() if notice_for(name) in notices}
    disturbed = {_stem(name) for name in notices - set(map(notice_for, earlier))}
    candidates = defaultdict(list)
    for name, stat in files.items():
        is_new = name not in earlier or earlier[name].version != stat.version
        if is_new and SAVED_SHARD.fullmatch(name) and name not in taken:
            candidates[_stem(name)].append(name)

    names = {}
    for name in sorted(filter(TORCH_SHARD.fullmatch, wanted)):
        found = candidates[_stem(name)]
        if len(found) > 1 or _stem(name) in disturbed:
            raise ConflictError(f"another save has written into {draft.parent.path} at the same time")
        if not found:
            raise FileNotFoundError(errno.ENOENT, "the save lacks a rank file", draft.sibling(name).path)
        names[name] = found[0]
    return names


def commit_save(draft: Entry, marker: Entry, options: PutOptions) -> Steps[list[Steps[None]]]:
    """Renames `draft` to `marker`, deletes the files that this leaves without use, and warns of a weakened run.

    Returns the deletes that must wait for the marker's upload.
    """
    # A rename that ends no save of this process is the user's, and overwrites like any other.
    save = _drafts.get(draft) or _Draft(replaces=False, may_replace=True, watches=[])
    _drafts.drop(draft)
    saves = _saves_in(marker.parent)
    opened = yield from draft.open()
    content = yield from opened.read(range(opened.stat.size))
    options = PutOptions(content_type=opened.stat.content_type, metadata=opened.stat.metadata) | options
    if not save.may_replace:
        options = saves.create_once(options)
    parts, options = yield from _markers.prepare_marker(marker, content, options)
    is_first = not save.replaces and marker.name == METADATA and (yield from _markers.is_known_absent(marker))

    def put(options: PutOptions) -> Steps[list[str]]:
        with marker.errors():
            return (yield from saves.commit(marker.name, content, parts, options, may_replace=True))

    is_overwritten = False
    # In a namespace without overwrite, only a marker with parts replaces an object, and only a version that it names.
    if save.replaces and _may_overwrite(marker, options) and (parts or marker.objects.overwrite):
        old = None if marker.objects.overwrite else (yield from _outage.stat_for_write(marker))
        version = old.version if old and old.state != "conflict" else None
        # No put replaces the marker of another program.
        with suppress(FileExistsError):
            leftovers = yield from put(options | {"if_version": version})
            is_overwritten = True
    if not is_overwritten:
        if save.replaces:
            yield from _outage.delete(marker)
            options["timeout"] = _REPLACE_TIMEOUT
        leftovers = yield from put(options)
    _outage.note_marker(marker, exists=True)
    yield from draft.delete(opened.stat)

    removals = []
    if referenced := parts_in(content):
        yield from saves.sweep(leftovers)
        kept = {marker.sibling(name).key for name in referenced}
        if is_overwritten:
            removals.append(_rules.remove_unused_files(marker, kept, is_overwritten=True, is_save=True))
        elif save.replaces:
            yield from _rules.remove_unused_files(marker, kept, is_overwritten=False, is_save=True)
        elif is_first:
            yield from _delete_unused_shards(saves, referenced)
    # The origin has the old save until the new one arrives.
    is_arriving = is_overwritten and (stat := (yield from marker.record())) and not _markers.is_local(stat)
    if not is_arriving:
        yield from _rules.warn_after_copy(save.watches)
    return removals


def _may_overwrite(entry: Entry, options: PutOptions) -> bool:
    """Whether the new marker takes the old one's place in one step. One that is never uploaded would only hide it."""
    return not (entry.objects.origin and options.get("upload") == "never")


def _delete_unused_shards(saves: Saves, referenced: set[str]) -> Steps[None]:
    """Deletes the shards that a failed copy has left or uploaded."""
    names = {name for name in (yield from saves.files()) if "/" not in name}
    # The markers of single ranks may name the others.
    if not any(map(is_marker, names - {METADATA})):
        yield from saves.sweep([name for name in names - referenced if SAVED_SHARD.fullmatch(name)])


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


def _saves_in(folder: Entry) -> Saves:
    return Saves(folder.objects, folder.prefix)


def _stem(name: str) -> str:
    """The `__RANK_NUMBER` of a shard or of its notice."""
    return name.partition(".")[0]
