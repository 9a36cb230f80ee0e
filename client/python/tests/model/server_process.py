"""Starts the process of a server, and ends it with all its children."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

START_TIMEOUT = 900


class ExitedError(Exception):
    """The process ended before it was ready. The message is its output."""


@contextmanager
def running(command: Sequence[str], environment: Mapping[str, str], ready: str) -> Iterator[Path]:
    """Yields the file with the process's output, once that contains `ready`. Prints the output after an error."""
    with (
        NamedTemporaryFile() as output,
        subprocess.Popen(
            command, env={**os.environ, **environment}, stdout=output, stderr=output, process_group=0
        ) as process,
    ):
        log = Path(output.name)
        try:
            _wait_until_ready(process, log, ready)
            try:
                yield log
            except Exception:
                print(log.read_text(errors="replace"))
                raise
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _wait_until_ready(process: subprocess.Popen[bytes], log: Path, ready: str) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while ready not in log.read_text(errors="replace"):
        if process.poll() is not None:
            raise ExitedError(log.read_text(errors="replace"))
        if time.monotonic() > deadline:
            raise TimeoutError(f"not ready after {START_TIMEOUT} s:\n{log.read_text(errors='replace')}")
        time.sleep(0.2)
