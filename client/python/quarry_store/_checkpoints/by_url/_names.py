"""The names in a checkpoint: of its files, of its folder, and within its `.metadata`. No I/O, and no pickle is run."""

import re

from ..._native import Rules

METADATA = Rules.METADATA
WAITING = ".metadata.waiting"
"""A `.metadata` that was copied before its shards."""
DRAFT = re.compile(r"(__(?P<rank>\d+))?\.metadata\.tmp")
"""The name under which torch writes a marker before it renames it."""
TORCH_SHARD = re.compile(r"__\d+_\d+\.distcp")
"""A checkpoint shard as torch names it: `__RANK_NUMBER.distcp`."""
SAVED_SHARD = re.compile(r"__(?P<rank>\d+)_\d+(?P<save>\.save-[0-9a-f]{16})?\.distcp")
"""A shard with torch's name, or with one that is unique to its save."""

step_of = Rules.step_of


def is_marker(path: str) -> bool:
    """Whether the file is a checkpoint's `.metadata`, or the `__RANK.metadata` of one rank."""
    return Rules.parts_prefix(path) is not None


def is_shard(path: str) -> bool:
    return path.endswith(Rules.PART_SUFFIX)


def is_commit(source: str, target: str) -> bool:
    """Whether a move is the rename that ends a save of torch."""
    return is_marker(target) and source == f"{target}.tmp"


def parts_in(content: bytes) -> set[str]:
    """The relative paths of the files that a `.metadata` of torch or of `QuarryCallback` refers to."""
    return {*(Rules.files_in(content) or ())}
