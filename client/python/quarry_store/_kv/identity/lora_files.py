"""Identifies a LoRA adapter by its files. The engines know only its name and path, which retraining leaves alike."""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from huggingface_hub import try_to_load_from_cache

from .fingerprint import fingerprint, hub_model, is_snapshot, model_files


class _Stamp(NamedTuple):
    size: int
    modified_ns: int
    # A copy can preserve the time of modification, but not this one.
    changed_ns: int


class LoraFiles:
    """Watches the adapter at `path`, which is a local folder or the name of a repository on Hugging Face."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._is_local = is_local(path)
        self._files: list[Path] = []
        with suppress(OSError):
            self._files = model_files(path)
        self._last_state = self._state()

    def content(self) -> str | None:
        """Reads the fingerprint or the commit. Returns None if there is neither."""
        folder = self._path if self._is_local else _cached_folder(self._path)
        if folder is None:
            return None
        if (snapshot := hub_model(folder)) and is_snapshot(folder):
            return snapshot.commit
        try:
            return fingerprint(folder)
        except OSError:
            return None

    def poll_change(self) -> bool:
        """Whether the files changed since the last call. It reads none, and lists no folder."""
        before, self._last_state = self._last_state, self._state()
        return before != self._last_state

    def is_newer_than(self, unix_seconds: float) -> bool:
        return any(stamp.modified_ns > unix_seconds * 1e9 for file in self._files if (stamp := _stamp(file)))

    def _state(self) -> object:
        return [_stamp(file) for file in self._files] if self._is_local else _cached_folder(self._path)


def is_local(path: str) -> bool:
    return os.path.exists(os.path.expanduser(path))


def _cached_folder(name: str) -> str | None:
    """The snapshot of a repository that the engine has downloaded to Hugging Face's cache. It calls no server."""
    try:
        file = try_to_load_from_cache(name, "adapter_config.json")
    except (OSError, ValueError):
        return None
    return os.path.dirname(file) if isinstance(file, str) else None


def _stamp(file: Path) -> _Stamp | None:
    try:
        status = file.stat()
    except OSError:
        return None
    return _Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns)
