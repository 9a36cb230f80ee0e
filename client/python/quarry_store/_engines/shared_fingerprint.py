"""Lets the ranks of a server on one host read a model once: the first leaves the fingerprint in a temporary file.

A result holds only for one launch of a server, so a later one never trusts it. A rank that cannot use the file reads
the model itself.
"""

import fcntl
import hashlib
import logging
import os
import stat
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import IO

from .fingerprint import fingerprint

_WAIT_SECONDS_MAX = 600
_POLL_SECONDS = 0.05
_KEEP_SECONDS = 24 * 3600
_DIGITS = 2 * hashlib.sha256().digest_size

_logger = logging.getLogger("quarry_store")


def shared_fingerprint(path: str, launch: str | None) -> str | None:
    """The `fingerprint` of `path`. `launch` is an ID that only the ranks of this server have, if there is one."""
    if not launch:
        return fingerprint(path)
    name = hashlib.sha256(repr((launch, path)).encode()).hexdigest()
    try:
        with (_folder() / name).open("a+") as file:
            _lock(file)
            file.seek(0)
            if len(known := file.read()) == _DIGITS:
                return known

            result = fingerprint(path)
            file.truncate(0)
            file.write(result or "")
            return result
    except OSError as error:
        _logger.warning("Quarry cannot share the fingerprint of %r between ranks, so each reads it: %s", path, error)
        return fingerprint(path)


def _folder() -> Path:
    """This user's folder for the results, without those of old launches."""
    folder = Path(tempfile.gettempdir(), f"quarry-fingerprints-{os.geteuid()}")
    folder.mkdir(mode=0o700, exist_ok=True)
    status = folder.lstat()
    if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise PermissionError(f"other users can write to {folder}")

    for file in folder.iterdir():
        # Another rank may remove it first.
        with suppress(FileNotFoundError):
            if time.time() - file.stat().st_mtime > _KEEP_SECONDS:
                file.unlink()
    return folder


def _lock(file: IO[str]) -> None:
    """The lock ends when the file is closed, also by the death of its rank."""
    deadline = time.monotonic() + _WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        with suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(_POLL_SECONDS)
    raise TimeoutError(f"another rank has been reading it for {_WAIT_SECONDS_MAX} s")
