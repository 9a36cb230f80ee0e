"""Makes the files of `torch.distributed.checkpoint` a checkpoint that is either complete or visibly incomplete.

torch writes shards and `.metadata.tmp`, and then renames that to `.metadata`. Without collectives, each rank has its
own `__RANK.metadata`. The file system knows these files by their names.

A shard here is a `.distcp` file of tensors. `.metadata` is stored as a marker, and can name its parts in two ways: its
bytes refer to files, and the cluster keeps a list of the keys and versions that it was put after.
"""

import errno
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from .._core.calls import Steps, step
from .._native import Rules
from .._object_stat import ObjectStat
from .._objects import handles
from .._objects.markers import marker_options
from .._objects.options import PutOptions
from . import _outage
from ._entry import Entry
from ._names import DRAFT, METADATA, TORCH_SHARD, is_shard


@dataclass(frozen=True)
class Parts:
    """The keys that a copied marker names, besides the files that its bytes refer to."""

    listed: Sequence[str] = ()
    """The copies of the objects on its source's list."""
    beside: Sequence[str] = ()
    """The files that the same call copies beside it. They count only if nothing else is named."""


NO_PARTS = Parts()


def prepare(entry: Entry, options: PutOptions) -> Steps[PutOptions]:
    """Returns the options of a put. For a file of a save, refuses a complete folder and removes a leftover."""
    match = TORCH_SHARD.fullmatch(entry.name) or DRAFT.fullmatch(entry.name)
    if not match:
        return options
    # torch deletes a file whose write fails, so the refusal must precede the first byte.
    # Both the folder's marker and that of this rank count. `match[1]` is `__RANK`.
    for name in {METADATA, f"{match[1] or ''}{METADATA}"}:
        if (yield from _outage.stat_for_write(entry.sibling(name))):
            raise complete_error(entry)
    return (yield from make_way(entry, options))


def complete_error(entry: Entry) -> FileExistsError:
    advice = "rewind the run or remove this folder first"
    return FileExistsError(errno.EEXIST, f"the checkpoint is complete; {advice}", entry.parent.path)


def make_way(entry: Entry, options: PutOptions) -> Steps[PutOptions]:
    """Removes the leftover of a file of a save, and returns the options of its put."""
    # An overwrite would need room for both, and a marker could name the leftover meanwhile.
    is_conditional = options.get("if_absent") or options.get("if_version")
    if not is_conditional and (leftover := (yield from _outage.stat_for_write(entry))):
        if is_local(leftover):
            # The put replaces a leftover that has to stay, and the origin keeps its file until an upload.
            if not (yield from may_hide_checkpoint(entry.parent)):
                yield from entry.delete(leftover)
        elif not entry.objects.overwrite:
            yield from release_shards(entry)
            yield from entry.delete(leftover)
    # A file that has never reached the origin is deleted at once, so the next save can reuse its name. The marker
    # starts the uploads of the shards, unless the caller waits for a shard itself.
    if not is_shard(entry.name):
        # This is `.metadata.tmp`, which the origin never needs.
        return options | {"upload": "never", "wait_for_origin": None}
    if entry.objects.origin and not options.get("upload") and not options.get("wait_for_origin"):
        return options | {"upload": "manual"}
    return options


def may_hide_checkpoint(folder: Entry) -> Steps[bool]:
    """Whether the delete of a leftover in `folder` could break a checkpoint that only the origin has.

    With overwrite, a delete also removes the origin's file that the leftover hides. It is safe only once the origin has
    answered that the folder has no marker.
    """
    if not (folder.objects.overwrite and folder.objects.origin):
        return False
    for name in (METADATA, f"__0{METADATA}"):
        marker = yield from _outage.stat_for_write(folder.with_origin.child(name))
        if _outage.is_away(folder) or (marker and marker.state is None):
            return True
    return False


def is_local(stat: ObjectStat) -> bool:
    """Whether no upload of the object was ever due."""
    return stat.state in ("manual", "never")


def put_marker(marker: Entry, content: bytes, options: PutOptions, others: Parts = NO_PARTS) -> Steps[ObjectStat]:
    """Puts a marker that names `others` and the files that `content` refers to. Raises unless all are intact."""
    lengths = dict.fromkeys(others.listed, 0) | _required_lengths(marker, content)
    if not lengths and len(others.beside) <= Rules.NAMED_MAX:
        lengths = dict.fromkeys(others.beside, 0)
    found = yield from _find_parts(marker, {*lengths})
    for part in found:
        if fault := Rules.part_fault(part, None, lengths[part.key]):
            # It counts as missing, because it may be a leftover that the copy has yet to replace.
            message = f"{marker.name} names a shard that {fault}"
            raise FileNotFoundError(errno.ENOENT, message, marker.at_key(part.key).path)
    # A part without a state exists only in the origin, and stays off the list.
    parts = [part for part in found if part.state]
    with marker.errors():
        stat = yield from handles.put(marker.objects, marker.key, content, **marker_options(options, parts))
    _outage.note_marker(marker, exists=True)
    return stat


def check_not_hidden(marker: Entry) -> Steps[None]:
    """Raises if only the origin has the marker, and an object that stays in the cluster hides one of its shards."""
    with marker.errors():
        fault = yield from step(Rules.find_hidden_part(marker.objects._native, marker.key))
    if fault:
        raise OSError(errno.EIO, f"the checkpoint is unavailable: {fault}", marker.parent.path)


def check_source(marker: Entry) -> Steps[list[str]]:
    """Returns the keys on a marker's list. Raises if its checkpoint is broken, which a copy would hide."""
    with marker.errors():
        named = dict((yield from handles.named_by(marker.objects, marker.key)) or ())
        content = b"" if named else (yield from handles.get(marker.objects, marker.key)) or b""
    if not named:
        yield from check_not_hidden(marker)
    lengths = _required_lengths(marker, content)
    for stat in (yield from _find_parts(marker, {*named, *lengths})):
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
            raise OSError(errno.EINVAL, f"the copy of {source.path} would lack one of its parts", part.path)
        keys.append(copy)
    return keys


def _required_lengths(marker: Entry, content: bytes) -> dict[str, int]:
    """The keys that the bytes of a marker refer to, each with the end of its last item."""
    if (files := Rules.files_in(content)) is None:
        raise OSError(errno.EIO, f"the checkpoint is broken: {marker.name} is truncated", marker.parent.path)
    return {marker.sibling(name).key: length for name, length in files.items()}


def _find_parts(marker: Entry, keys: set[str]) -> Steps[list[ObjectStat]]:
    """Returns the stat of each key, from the cluster or else the origin. Raises if one is missing."""
    found = {stat.key: stat for stat in (yield from marker.parent.records()) if stat.key in keys} if keys else {}
    for key in sorted(keys - found.keys()):
        part = marker.at_key(key).with_origin
        if not (stat := (yield from _outage.stat_for_write(part))):
            raise FileNotFoundError(errno.ENOENT, f"{marker.name} names a missing shard", part.path)
        found[key] = stat
    return [found[key] for key in sorted(found)]


def release_shards(shard: Entry) -> Steps[None]:
    """Raises unless the `.metadata` beside `shard` is gone from the cluster and from the origin."""
    marker = shard.sibling(METADATA)
    if (yield from marker.stat()):
        raise PermissionError(
            errno.EPERM, "the shard belongs to a complete checkpoint; remove .metadata too", shard.path
        )
    # Only a repeated delete shows that an earlier one is pending.
    if (yield from marker.delete()) == "pending":
        raise pending_error(marker.path)


def pending_error(marker: str) -> OSError:
    return OSError(errno.EBUSY, "the origin may still have .metadata, so its shards stay for now", marker)
