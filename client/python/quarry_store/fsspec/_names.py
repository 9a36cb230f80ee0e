"""The names in a checkpoint: of its files, of its folder, and within its `.metadata`. No I/O, and no pickle is run."""

import json
import pickle
import pickletools
import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise

METADATA = ".metadata"
WAITING = ".metadata.waiting"
"""A `.metadata` that was copied before its shards."""
DRAFT = re.compile(r"(__\d+)?\.metadata\.tmp")
STOCK_SHARD = re.compile(r"(__\d+)_\d+\.distcp")
SAVED_SHARD = re.compile(r"(?P<stem>__(?P<rank>\d+)_\d+)(?P<save>\.save-[0-9a-f]{16})?\.distcp")
"""A shard with torch's name, or with one that is unique to its save."""

_MARKER = re.compile(r"(__\d+)?\.metadata")
_STEP = re.compile(r"(?:step-|step_|checkpoint-)?([0-9]{1,19})")


def is_marker(path: str) -> bool:
    return bool(_MARKER.fullmatch(path.rpartition("/")[2]))


def is_shard(path: str) -> bool:
    return path.endswith(".distcp")


def is_commit(source: str, target: str) -> bool:
    """Whether a move is the rename that ends a save of torch."""
    return is_marker(target) and source == f"{target}.tmp"


def step_of(path: str) -> int | None:
    """The step of a folder that `Run` takes for a checkpoint."""
    match = _STEP.fullmatch(path.rpartition("/")[2])
    return int(match[1]) if match else None


def parts_in(content: bytes) -> set[str]:
    """The relative paths of the files that a `.metadata` of torch or of `QuarryCallback` refers to."""
    if content.startswith(b"{"):
        with suppress(ValueError, LookupError, TypeError):
            index = json.loads(content)
            return {f"{index['folder']}/{name}" for name in index["files"]}
    texts = (_text_before(content, match.end()) for match in re.finditer(rb"\.distcp", content))
    return {text for text in texts if text and not text.startswith("/") and "://" not in text}


def _text_before(content: bytes, end: int) -> str | None:
    """The pickled text of up to 255 bytes that ends at `end`."""
    for length in range(1, min(256, end)):
        if content.endswith(_heads(length), 0, end - length):
            with suppress(UnicodeDecodeError):
                return content[end - length : end].decode()
    return None


def _heads(length: int) -> tuple[bytes, bytes]:
    return pickle.SHORT_BINUNICODE + bytes([length]), pickle.BINUNICODE + length.to_bytes(4, "little")


def renamed(content: bytes, names: Mapping[str, str]) -> bytes:
    """Replaces the texts of a pickle that are keys of `names`. Frames are optional and state lengths, so they go."""
    result = bytearray()
    for (code, argument, start), (_, _, end) in pairwise(pickletools.genops(content)):
        if code.name.endswith("BINUNICODE") and isinstance(argument, str) and argument in names:
            text = names[argument].encode()
            result += _heads(len(text))[1] + text
        elif code.name != "FRAME":
            result += content[start:end]
    return bytes(result + pickle.STOP)
