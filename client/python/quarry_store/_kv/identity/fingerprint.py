"""Hashes the files of a model, because different models are often mounted at the same path."""

import hashlib
import json
import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ..._core.background import in_background

_WEIGHTS = re.compile(r"(?!\.|optimizer|scheduler|rng_state|training_args).*\.(safetensors|bin|pt|pth|gguf)")
_DEFINITIONS = re.compile(r"(?!\.)((adapter_|.*quant.*)?config\.json|params\.json|.*\.index\.json|.*\.py)")
_SNAPSHOT = re.compile(r".*/models--(?P<name>[^/]+)/snapshots/(?P<commit>[0-9a-f]{40})(?P<rest>/.*)?")
# These two determine the fingerprint, so they cannot depend on the host.
_SPAN_BYTES = 64 << 20
_THREADS = 8
_READ_BYTES = 4 << 20


class HubModel(NamedTuple):
    """A model on Hugging Face. Unlike a path in a local cache, this is the same on every host."""

    name: str
    commit: str


def hub_model(path: str) -> HubModel | None:
    """The model that a path in Hugging Face's cache holds. The name includes a folder or file within the repository."""
    match = _SNAPSHOT.fullmatch(os.path.abspath(path))
    if match is None:
        return None
    return HubModel(match["name"].replace("--", "/") + (match["rest"] or ""), match["commit"])


def is_snapshot(path: str) -> bool:
    """Whether the path is in Hugging Face's cache, and its files are still those of the commit that it names."""
    try:
        return hub_model(path) is not None and all(map(_is_as_downloaded, model_files(path)))
    except OSError:
        return False


def _is_as_downloaded(file: Path) -> bool:
    """A download writes a blob and then links to it. Saving a model there replaces the link, or writes through it."""
    is_linked = file.is_symlink() and file.readlink().parent.name == "blobs"
    return is_linked and file.stat().st_mtime_ns <= file.lstat().st_mtime_ns


def cached_repository(cache: str, name: str) -> Path:
    return Path(cache, f"models--{name.replace('/', '--')}").expanduser()


def fingerprint(path: str) -> str | None:
    """Hashes every byte of the weights and configuration in a folder, or of one file.

    Returns None if there are no weights, and raises `OSError` if they cannot be read.
    """
    files = model_files(path)
    if not files:
        return None
    sizes = {file: file.stat().st_size for file in files}
    spans = [(file, start) for file, size in sizes.items() for start in range(0, size, _SPAN_BYTES)]
    shares = [in_background(partial(_digest, spans[first::_THREADS])) for first in range(_THREADS)]
    # Within a folder, the names decide which files an engine loads.
    folder = Path(os.path.expanduser(path))
    listing = json.dumps([[os.path.relpath(file, folder), size] for file, size in sizes.items()])
    return hashlib.sha256(listing.encode() + b"".join(share.result() for share in shares)).hexdigest()


def model_files(location: str) -> list[Path]:
    """The files that a fingerprint covers."""
    path = Path(os.path.expanduser(location))
    if not os.path.isdir(path):
        return [path] if os.path.isfile(path) else []
    files = [file for file in path.iterdir() if file.is_file()]
    weights = {file for file in files if _WEIGHTS.fullmatch(file.name)}
    for file in files:
        if file.name.endswith(".index.json"):
            weights.update(_indexed_files(file))
    if not weights:
        return []
    return sorted(weights.union(file for file in files if _DEFINITIONS.fullmatch(file.name)))


def _indexed_files(index: Path) -> list[Path]:
    """An index may name files in subfolders, or with any suffix. It may also be left from another format."""
    try:
        files = {index.parent / name for name in json.loads(index.read_bytes())["weight_map"].values()}
    except (AttributeError, KeyError, TypeError, ValueError):
        # No engine loads by this file.
        return []
    return [file for file in files if file.is_file()]


def _digest(spans: Sequence[tuple[Path, int]]) -> bytes:
    digest = hashlib.sha256()
    for file, start in spans:
        with file.open("rb") as stream:
            stream.seek(start)
            for _ in range(_SPAN_BYTES // _READ_BYTES):
                digest.update(stream.read(_READ_BYTES))
    return digest.digest()
