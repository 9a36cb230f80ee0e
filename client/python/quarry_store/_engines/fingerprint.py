"""Identifies a local model by its files, because different models are often mounted at the same path."""

import hashlib
import logging
import math
import os
import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

_WEIGHTS = re.compile(r"(?!\.|optimizer|scheduler|rng_state|training_args).*\.(safetensors|bin|pt|pth|gguf)")
_DEFINITIONS = re.compile(r"(?!\.)((adapter_|.*quant.*)?config\.json|params\.json|.*\.py)")
_SNAPSHOT = re.compile(r".*/models--(?P<name>[^/]+)/snapshots/(?P<commit>[0-9a-f]{40})(?P<rest>/.*)?")
_SPAN_BYTES = 4 << 20
_READ_BYTES_MAX = 16 << 30
_THREADS = 8

_logger = logging.getLogger("quarry_store")


class HubModel(NamedTuple):
    """A model on Hugging Face. Unlike a path in a local cache, this is the same on every host."""

    name: str
    commit: str


def hub_model(path: str) -> HubModel | None:
    """The model that a path in Hugging Face's cache holds. The name includes a folder or file within the repository."""
    match = _SNAPSHOT.fullmatch(path)
    if match is None:
        return None
    return HubModel(match["name"].replace("--", "/") + (match["rest"] or "").rstrip("/"), match["commit"])


def is_snapshot(path: str) -> bool:
    """Whether the path is in Hugging Face's cache, where it already names a commit."""
    return hub_model(path) is not None


def fingerprint(path: str) -> str | None:
    """Hashes the weights and configuration in a folder, or one file. Returns None if there are no weights to read.

    The start of an engine waits for this, so of a model above 16 GiB it reads only the start of every 4 MiB.
    """
    try:
        files = model_files(path)
        if not files:
            return None
        piece_bytes = _SPAN_BYTES // max(1, math.ceil(sum(file.stat().st_size for file in files) / _READ_BYTES_MAX))
        with ThreadPoolExecutor(_THREADS) as threads:
            return hashlib.sha256(b"".join(threads.map(partial(_digest, piece_bytes), files))).hexdigest()
    except OSError as error:
        _logger.warning("Quarry cannot read the model's files: %s", error)
        return None


def model_files(location: str) -> list[Path]:
    """The files that a fingerprint covers."""
    path = Path(os.path.expanduser(location))
    if not path.is_dir():
        return [path] if path.is_file() else []
    files = sorted(file for file in path.iterdir() if file.is_file())
    weights = [file for file in files if _WEIGHTS.fullmatch(file.name)]
    if not weights:
        return []
    return weights + [file for file in files if _DEFINITIONS.fullmatch(file.name)]


def _digest(piece_bytes: int, file: Path) -> bytes:
    size = file.stat().st_size
    digest = hashlib.sha256(size.to_bytes(8, "little"))
    # A buffer would round each read up to the file system's block size, and read-ahead would fetch the gaps.
    with file.open("rb", buffering=0) as stream:
        if piece_bytes < _SPAN_BYTES:
            os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        for start in range(0, size, _SPAN_BYTES):
            stream.seek(start)
            missing = piece_bytes
            while missing and (data := stream.read(missing)):
                digest.update(data)
                missing -= len(data)
    return digest.digest()
