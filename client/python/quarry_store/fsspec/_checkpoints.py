"""Makes the files of `torch.distributed.checkpoint` a checkpoint that is either complete or visibly incomplete.

torch writes shards and `.metadata.tmp`, and then renames that to `.metadata`. Without collectives, each rank has its
own `__RANK.metadata`. The file system knows these files by their names.
"""

import errno
from collections.abc import Iterable, Mapping

from .._core.calls import Steps
from .._object_stat import ObjectStat
from .._objects import handles
from .._objects.options import PutOptions
from . import _outage
from ._entry import Entry
from ._names import DRAFT, METADATA, STOCK_SHARD, is_shard, parts_in


def prepare(entry: Entry, options: PutOptions) -> Steps[PutOptions]:
    """Returns the options of a put. For a file of a save, refuses a complete folder and removes a leftover."""
    match = STOCK_SHARD.fullmatch(entry.name) or DRAFT.fullmatch(entry.name)
    if not match:
        return options
    # torch deletes a file whose write fails, so the refusal must precede the first byte.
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
            yield from entry.delete(leftover)
        elif not entry.objects.overwrite:
            yield from release_shards(entry)
            yield from entry.delete(leftover)
    # A file that has never reached the origin is deleted at once, so the next save can reuse its name. The marker
    # starts the uploads of the shards.
    options = options | {"wait_for_origin": None}
    if not is_shard(entry.name):
        options["upload"] = "never"
    elif entry.objects.origin and not options.get("upload"):
        options["upload"] = "manual"
    return options


def is_local(stat: ObjectStat) -> bool:
    """Whether no upload of the object was ever due."""
    return stat.state in ("manual", "never")


def put_marker(marker: Entry, content: bytes, options: PutOptions, keys: Iterable[str] = ()) -> Steps[ObjectStat]:
    """Puts `marker` over the files that `content` refers to and over `keys`, or raises if one is missing."""
    wanted = {*keys, *(marker.sibling(name).key for name in parts_in(content))}
    parts = [stat for stat in (yield from _find_parts(marker, wanted)) if stat.state]
    with marker.errors():
        stat = yield from handles.put(marker.objects, marker.key, content, **options | {"after": parts})
    _outage.note_marker(marker, exists=True)
    return stat


def check_source(marker: Entry) -> Steps[list[str]]:
    """Returns the keys on a marker's list. Raises if its checkpoint is broken, which a copy would hide."""
    with marker.errors():
        named = dict((yield from handles.named_by(marker.objects, marker.key)) or ())
        content = b"" if named else (yield from handles.get(marker.objects, marker.key)) or b""
    for stat in (yield from _find_parts(marker, {*named, *(marker.sibling(it).key for it in parts_in(content))})):
        if named.get(stat.key, stat.version) != stat.version:
            raise OSError(errno.EIO, f"the checkpoint is broken: {stat.key} was replaced", marker.parent.path)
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


def _find_parts(marker: Entry, keys: set[str]) -> Steps[list[ObjectStat]]:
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
        raise OSError(errno.EBUSY, "the origin may still have .metadata, so its shards stay for now", marker.path)
