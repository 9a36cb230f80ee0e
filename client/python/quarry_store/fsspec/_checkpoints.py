"""Makes the files of `torch.distributed.checkpoint` a checkpoint that is either complete or visibly incomplete.

torch writes shards and `.metadata.tmp`, and then renames that to `.metadata`. Without collectives, each rank has its
own `__RANK.metadata`. The file system knows these files by their names alone.
"""

import errno
import re
from dataclasses import replace

from .._core.calls import Steps
from .._object_stat import ObjectStat
from .._objects import handles
from .._objects.options import PutOptions
from ._entry import Entry

_MARKER = re.compile(r"(__\d+)?\.metadata")
_DRAFT = re.compile(r"(__\d+)?\.metadata\.tmp")
_STOCK_SHARD = re.compile(r"(__\d+)_\d+\.distcp")


def is_marker(path: str) -> bool:
    return bool(_MARKER.fullmatch(path.rpartition("/")[2]))


def is_shard(path: str) -> bool:
    return path.endswith(".distcp")


def prepare(entry: Entry, options: PutOptions) -> Steps[PutOptions]:
    """Returns the options of a put. For a file of a save, refuses a complete folder and removes a leftover."""
    match = _STOCK_SHARD.fullmatch(entry.name) or _DRAFT.fullmatch(entry.name)
    if not match:
        return options
    # torch deletes a file whose write fails, so the refusal must precede the first byte.
    for name in {".metadata", f"{match[1] or ''}.metadata"}:
        if (yield from entry.sibling(name).stat()):
            raise FileExistsError(
                errno.EEXIST, "the checkpoint is complete; remove its folder first", entry.parent.path
            )
    if not entry.objects.overwrite and not options.get("if_absent") and (leftover := (yield from entry.stat())):
        # That check asks the origin, which may be down, and concerns only the files that the origin may have.
        if leftover.state not in ("manual", "never"):
            yield from release_shards(entry)
        yield from entry.delete()
    # A file that has never reached the origin is deleted at once, so the next save can reuse its name. The marker
    # starts the uploads of the shards.
    options = options | {"wait_for_origin": None}
    if not is_shard(entry.name):
        options["upload"] = "never"
    elif entry.objects.origin and not options.get("upload"):
        options["upload"] = "manual"
    return options


def parts(marker: Entry, content: bytes) -> Steps[list[ObjectStat]]:
    """Returns the shards that must reach the origin before `marker`, or raises if one is missing."""
    # Searching the pickle avoids running it. A failed save with more ranks may have left shards that it does not name.
    named = {match[0].decode() for match in re.finditer(_STOCK_SHARD.pattern.encode(), content)}
    prefix = marker.parent.prefix
    _, stats = yield from handles.list_folder(marker.objects, prefix, cluster_only=True)
    found = {stat.key.removeprefix(prefix): stat for stat in stats if is_shard(stat.key)}
    others = [name for name in found if not _STOCK_SHARD.fullmatch(name) and name.encode() in content]
    # The pattern also matches the end of a longer name.
    named -= {match[0] for name in others if (match := _STOCK_SHARD.search(name))}
    for name in named - found.keys():
        if not (yield from replace(marker.sibling(name), cluster_only=False).stat()):
            raise FileNotFoundError(errno.ENOENT, f"{marker.name} names a missing shard", marker.sibling(name).path)
    return [found[name] for name in sorted({*named, *others}) if name in found]


def release_shards(shard: Entry) -> Steps[None]:
    """Raises unless the `.metadata` beside `shard` is gone from the cluster and from the origin."""
    marker = shard.sibling(".metadata")
    if (yield from marker.stat()):
        raise PermissionError(
            errno.EPERM, "the shard belongs to a complete checkpoint; remove .metadata too", shard.path
        )
    # Only a repeated delete shows that an earlier one is pending.
    if (yield from marker.delete()) == "pending":
        raise OSError(errno.EBUSY, "the origin may still have .metadata, so its shards stay for now", marker.path)
