"""The path under which vLLM knows a version of an adapter. It names no folder, because the workers hold the tensors.

vLLM hashes an adapter's path into the keys of its KV. This one depends only on the version's ID, so all servers agree.
"""

import re

_PATH = re.compile(r"quarry:(\d+-[0-9a-f]+)")


def is_url(path: str) -> bool:
    """Whether a user's path names a model in Quarry."""
    return path.strip().lower().startswith("quarry://")


def path_of(version: str) -> str:
    return f"quarry:{version}"


def version_at(path: str) -> str | None:
    match = _PATH.fullmatch(path)
    return match[1] if match else None
