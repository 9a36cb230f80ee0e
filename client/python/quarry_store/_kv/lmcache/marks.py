"""How Quarry's connector tells Quarry's adapter which weights computed a chunk. LMCache carries both marks unchanged.

    model name   <LMCache's name of the model>##quarry-<position of the LMCache server among those of the engine>
    cache_salt   <shared or private>-<digest of the engine and its weights>-<digest of the request's names>

A client chooses a request's `cache_salt`, but not the model's name. The mark in the name therefore shows that the
connector wrote the salt.
"""

import hashlib
import json

VOID_SALT = "void"
"""The salt of chunks that no request may load."""

_MODEL_MARK = "##quarry-"
_SHARED = "shared"
_PRIVATE = "private"
# LMCache allows 128 characters.
_DIGITS = 32


def salt_prefix(digest: bytes, *, is_private: bool) -> str:
    return f"{_PRIVATE if is_private else _SHARED}-{digest.hex()[:_DIGITS]}-"


def salt_suffix(*names: str | None) -> str:
    """A hash, because the names may be too long for LMCache, or contain characters that it refuses."""
    return hashlib.sha256(json.dumps(names).encode()).hexdigest()[:_DIGITS]


def mark(model_name: str, server: int) -> str:
    return f"{model_name}{_MODEL_MARK}{server}"


def marked_server(model_name: str) -> int | None:
    """The position of the server in a marked name. None for a name from another connector."""
    _, has_mark, server = model_name.rpartition(_MODEL_MARK)
    return int(server) if has_mark and server.isdecimal() else None


def is_shared(cache_salt: str) -> bool:
    """Whether the salt of a marked model stands for weights that other engines may have."""
    return cache_salt.startswith(f"{_SHARED}-")
