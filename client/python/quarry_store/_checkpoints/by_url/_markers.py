"""Makes the files of `torch.distributed.checkpoint` a checkpoint that is either complete or visibly incomplete.

torch writes shards and `.metadata.tmp`, and then renames that to `.metadata`. Without collectives, each rank has its
own `__RANK.metadata`. The file system knows these files by their names.

A shard here is a `.distcp` file of tensors. `.metadata` is stored as a marker, and can name its parts in two ways: its
bytes refer to files, and the cluster keeps a list of the keys and versions that it was put after.
"""

import errno
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ..._core.calls import Steps, step
from ..._native import Rules
from ..._object_stat import ObjectStat
from ..._objects import handles
from ..._objects.entry import Entry
from ..._objects.options import PutOptions, created_once, replaces_nothing
from ..saves import marker_options
from . import _outage
from ._names import DRAFT, METADATA, SAVED_SHARD, TORCH_SHARD, parts_in


@dataclass(frozen=True)
class Parts:
    """The keys that a copied marker names, besides the files that its bytes refer to."""

    listed: Sequence[str] = ()
    """The copies of the objects on its source's list."""
    beside: Sequence[str] = ()
    """The files that the same call copies beside it. They count only if nothing else is named."""


NO_PARTS = Parts()


def prepare(entry: Entry, options: PutOptions) -> Steps[PutOptions]:
    """Returns the options of a put that keeps its name. For a file of torch, refuses a complete folder.

    The file may have the name of another save's, so it removes a leftover of that name.
    """
    if DRAFT.fullmatch(entry.name):
        yield from check_incomplete(entry)
        return (yield from prepare_draft(entry, options))
    if not (shard := SAVED_SHARD.fullmatch(entry.name)):
        return options

    was_unseen = is_origin_unseen(entry)
    if marker := (yield from _find_marker(entry)):
        # A name of its own belongs to one save, so the shard repairs this checkpoint or lies beside it.
        if shard["save"] and (entry.objects.overwrite or entry.name in (yield from referred_to(entry, marker))):
            return options
        raise complete_error(entry)
    if not _is_conditional(options):
        leftover = yield from _outage.stat_for_write(entry)
        if entry.objects.overwrite and (was_unseen or is_origin_unseen(entry)):
            # The origin may have a checkpoint here, whose shard the upload or delete of a plain overwrite would take.
            version = leftover.version if leftover and leftover.state else None
            options = options | {"if_version": version} if version else created_once(options)
        elif leftover and is_local(leftover):
            # An overwrite would need room for both, and a marker could name the leftover meanwhile.
            yield from entry.delete(leftover)
        elif leftover and not entry.objects.overwrite:
            yield from release_shards(entry)
            yield from entry.delete(leftover)
    return shard_options(entry, options)


def check_incomplete(entry: Entry) -> Steps[None]:
    """Raises if a shard or draft would join a complete checkpoint."""
    # torch deletes a file whose write fails, so the refusal must precede the first byte.
    if (yield from _find_marker(entry)):
        raise complete_error(entry)


def _find_marker(entry: Entry) -> Steps[ObjectStat | None]:
    """Returns the marker of the folder of a shard or draft, or else that of its rank."""
    marker = yield from _outage.stat_for_write(entry.sibling(METADATA))
    match = SAVED_SHARD.fullmatch(entry.name) or DRAFT.fullmatch(entry.name)
    if marker or not match or not match["rank"]:
        return marker
    return (yield from _outage.stat_for_write(entry.sibling(f"__{match['rank']}{METADATA}")))


def referred_to(entry: Entry, marker: ObjectStat) -> Steps[set[str]]:
    """The files that the bytes of a marker beside `entry` refer to."""
    with entry.errors():
        return parts_in((yield from handles.get(entry.objects, marker.key)) or b"")


def complete_error(entry: Entry) -> FileExistsError:
    advice = "rewind the run or remove this folder first"
    return FileExistsError(errno.EEXIST, f"the checkpoint is complete; {advice}", entry.parent.path)


def shard_options(shard: Entry, options: PutOptions) -> PutOptions:
    """Lets the marker start the upload of a shard, unless the caller waits for the shard itself."""
    # A file that has never reached the origin is deleted at once, even during an outage.
    if shard.objects.origin and not options.get("upload") and not options.get("wait_for_origin"):
        return options | {"upload": "manual"}
    return options


def prepare_draft(draft: Entry, options: PutOptions) -> Steps[PutOptions]:
    """Removes the leftover of a `.metadata.tmp`, and returns the options of its put. The origin never needs it."""
    if not _is_conditional(options) and (leftover := (yield from draft.record())):
        yield from draft.delete(leftover)
    return options | {"upload": "never", "wait_for_origin": None}


def _is_conditional(options: PutOptions) -> bool:
    return replaces_nothing(options) or bool(options.get("if_version"))


def is_known_absent(entry: Entry) -> Steps[bool]:
    """Whether the cluster lacks the object, and the origin has answered that it does too."""
    return not (is_origin_unseen(entry) or (yield from _outage.stat_for_write(entry)) or is_origin_unseen(entry))


def is_origin_unseen(entry: Entry) -> bool:
    """Whether `stat_for_write` leaves out what only the origin has. The call itself may change that."""
    return bool(entry.objects.origin) and (entry.cluster_only or _outage.is_away(entry))


def is_local(stat: ObjectStat) -> bool:
    """Whether no upload of the object was ever due."""
    return stat.state in ("manual", "never")


def put_marker(marker: Entry, content: bytes, options: PutOptions, others: Parts = NO_PARTS) -> Steps[ObjectStat]:
    """Puts a marker that names `others` and the files that `content` refers to. Raises unless all are intact."""
    parts, options = yield from prepare_marker(marker, content, options, others)
    with marker.errors():
        stat = yield from handles.put(marker.objects, marker.key, content, **marker_options(options, parts))
    _outage.note_marker(marker, exists=True)
    return stat


def prepare_marker(
    marker: Entry, content: bytes, options: PutOptions, others: Parts = NO_PARTS
) -> Steps[tuple[list[ObjectStat], PutOptions]]:
    """Returns the parts that `put_marker` names, and the options of its put."""
    lengths = dict.fromkeys(others.listed, 0) | required_lengths(marker, content)
    if not lengths and len(others.beside) <= Rules.NAMED_MAX:
        lengths = dict.fromkeys(others.beside, 0)
    found = yield from find_parts(marker, {*lengths})
    for part in found:
        if fault := Rules.part_fault(part, None, lengths[part.key]):
            # It counts as missing, because it may be a leftover that the copy has yet to replace.
            message = f"{marker.name} names a rank file that {fault}"
            raise FileNotFoundError(errno.ENOENT, message, marker.at_key(part.key).path)
    # Under torch's names, the shards cannot replace those of a checkpoint that only the origin has. Nor may the marker.
    has_torch_names = any(TORCH_SHARD.fullmatch(marker.at_key(key).name) for key in lengths)
    may_overwrite = marker.objects.overwrite and not _is_conditional(options)
    if has_torch_names and may_overwrite and not (yield from _outage.stat_for_write(marker)):
        options = created_once(options)
    # A part without a state exists only in the origin, and stays off the list.
    return [part for part in found if part.state], options


def check_not_replaced(marker: Entry) -> Steps[None]:
    """Raises if only the origin has the marker, and the cluster has another object in the place of a shard."""
    with marker.errors():
        fault = yield from step(Rules.find_replaced_part(marker.objects._native, marker.key))
    if fault:
        raise OSError(errno.EIO, f"the checkpoint is unavailable: {fault}", marker.parent.path)


def check_source(marker: Entry) -> Steps[list[str]]:
    """Returns the keys on a marker's list. Raises if its checkpoint is broken, which a copy would hide."""
    with marker.errors():
        named = dict((yield from handles.named_by(marker.objects, marker.key)) or ())
        content = b"" if named else (yield from handles.get(marker.objects, marker.key)) or b""
    if not named:
        yield from check_not_replaced(marker)
    lengths = required_lengths(marker, content)
    for stat in (yield from find_parts(marker, {*named, *lengths})):
        if fault := Rules.part_fault(stat, named.get(stat.key), lengths.get(stat.key, 0)):
            raise OSError(errno.EIO, f"the checkpoint is broken: {stat.key} {fault}", marker.parent.path)
    return [*named]


def copied_parts(source: Entry, target: Entry, targets: Mapping[str, str]) -> Steps[list[str]]:
    """The keys that the copy of a marker must name. `targets` has the other paths that the same call copies."""
    keys = []
    for key in (yield from check_source(source)):
        part = source.at_key(key)
        # A part outside the folder may be shared with other steps, and so stay where it is.
        inside = key.removeprefix(source.parent.prefix)
        default = target.sibling(inside) if key.startswith(source.parent.prefix) else part
        namespace, _, copy = targets.get(part.path, default.path).partition("/")
        if namespace != target.objects.name:
            raise OSError(errno.EINVAL, f"the copy of {source.path} would lack one of its files", part.path)
        keys.append(copy)
    return keys


def required_lengths(marker: Entry, content: bytes) -> dict[str, int]:
    """The keys that the bytes of a marker refer to, each with the end of its last item."""
    if (files := Rules.files_in(content)) is None:
        raise OSError(errno.EIO, f"the checkpoint is broken: {marker.name} is truncated", marker.parent.path)
    return {marker.sibling(name).key: length for name, length in files.items()}


def find_parts(marker: Entry, keys: set[str]) -> Steps[list[ObjectStat]]:
    """Returns the stat of each key, from the cluster or else the origin. Raises if one is missing."""
    found = {stat.key: stat for stat in (yield from marker.parent.records()) if stat.key in keys} if keys else {}
    for key in sorted(keys - found.keys()):
        part = marker.at_key(key).with_origin
        if not (stat := (yield from _outage.stat_for_write(part))):
            raise FileNotFoundError(errno.ENOENT, f"{marker.name} names a missing rank file", part.path)
        found[key] = stat
    return [found[key] for key in sorted(found)]


def release_shards(shard: Entry) -> Steps[None]:
    """Raises unless the `.metadata` beside `shard` is gone from the cluster and from the origin."""
    marker = shard.sibling(METADATA)
    if (yield from marker.stat()):
        raise PermissionError(
            errno.EPERM, "the rank file belongs to a complete checkpoint; remove .metadata too", shard.path
        )
    # Only a repeated delete shows that an earlier one is pending.
    if (yield from marker.delete()) == "pending":
        raise pending_error(marker.path)


def pending_error(marker: str) -> OSError:
    return OSError(errno.EBUSY, "the origin may still have .metadata, so its rank files stay for now", marker)
