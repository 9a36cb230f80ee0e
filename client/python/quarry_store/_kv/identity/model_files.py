"""Finds evidence of the weights that an engine has loaded from files.

An adapter starts after the engine has read them. The files are evidence only if nothing changed them in between.
"""

import logging
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path

from ..._core.background import in_background
from .fingerprint import fingerprint, hub_model, is_snapshot, model_files
from .sharing import Evidence

# The kernel takes the times of files from a clock that lags by up to one tick.
_TICK_SECONDS = 0.01
_SMALL_MODEL_SECONDS = 0.1

_logger = logging.getLogger("quarry_store.keys")


def examine_in_background(models: Sequence[str], loaded_after: float) -> Future[Evidence]:
    """Starts `examine`. A short wait lets a small model share from its first request."""
    future = in_background(partial(examine, models, loaded_after))
    wait([future], _SMALL_MODEL_SECONDS)
    return future


def examine(models: Sequence[str], loaded_after: float) -> Evidence:
    """Identifies a model and its draft models, each by its commit on Hugging Face or by its fingerprint.

    The engine has read none of their files before the Unix time `loaded_after`.
    """
    found = [_examine(model, loaded_after) for model in models]
    if gaps := [it for it in found if it.gap]:
        return Evidence(gap=" ".join(it.gap for it in gaps), allows_name=all(it.allows_name for it in gaps))
    return Evidence("+".join(it.content for it in found))


def _examine(model: str, loaded_after: float) -> Evidence:
    if (snapshot := hub_model(model)) and is_snapshot(model):
        return Evidence(f"{snapshot.name}@{snapshot.commit}")

    began = time.monotonic()
    try:
        # The first check saves the reading, and the second one covers it.
        changed = first_change(model, loaded_after)
        content = None if changed else fingerprint(model)
        changed = changed or first_change(model, loaded_after)
    except OSError as error:
        return Evidence(gap=f"The files of {model!r} cannot be read: {error}.")
    if changed:
        return Evidence(gap=f"{str(changed)!r} changed while the engine started. Restart it with the finished files.")
    if content is None:
        return Evidence(gap=f"The weights of {model!r} are in no local folder.", allows_name=True)
    _logger.info("Quarry hashed the files of %r in %.1f s.", model, time.monotonic() - began)
    return Evidence(f"files:{content}")


def first_change(location: str, since: float) -> Path | None:
    """A file of the model, or a link or folder on the way to one, that has changed since a Unix time.

    A copy can preserve the time of modification, so this goes by the time of the inode's last change.
    """
    since_ns = (since - _TICK_SECONDS) * 1e9
    path = Path(os.path.expanduser(location)).absolute()
    files = model_files(str(path))
    if not files:
        return None

    # The folder's own time shows a deleted file.
    if path.stat().st_ctime_ns >= since_ns:
        return path
    for step in dict.fromkeys(step for file in files for step in _steps(file)):
        status = step.lstat()
        # A new entry in a folder sets both its times, and happens all the time in `/tmp`. A rename sets only one.
        is_only_added_to = not step.is_symlink() and step.is_dir() and status.st_ctime_ns == status.st_mtime_ns
        if status.st_ctime_ns >= since_ns and not is_only_added_to:
            return step
    return None


def _steps(path: Path) -> Iterator[Path]:
    """Every folder, link and file that the kernel passes when it resolves `path`."""
    for step in (*reversed(path.parents), path):
        yield step
        if step.is_symlink():
            yield from _steps(step.parent.resolve() / step.readlink())
