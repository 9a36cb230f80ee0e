"""Measures the host memory that processes need for themselves.

That is their anonymous memory, and the writable shared mappings in which CUDA and the local path keep buffers. The
resident size would also count the page cache of mapped files, and the data nodes' memory on the local path.
"""

import mmap
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

_SHARED_KIB = re.compile(r"^\w+-\w+ rw-s (?s:.*?)^Pss: +(\d+)", re.MULTILINE)
_SAMPLE_SECONDS = 0.02
# Finding the descendants reads a file of every process on the host.
_FAMILY_SAMPLE_SECONDS = 0.5


def family_bytes(pid: int) -> int:
    """The memory of a process and of its descendants."""
    return _sum(_family(pid), _anonymous_bytes) + _sum(_family(pid), _shared_bytes)


class Peak:
    """Samples a process during a `with` block.

    It counts the shared mappings only when it is asked, because that walks the page tables. Their owners keep them.
    """

    def __init__(self, pid: int, *, with_children: bool = False) -> None:
        self._pids: Callable[[], list[int]] = lambda: _family(pid) if with_children else [pid]
        self._interval = _FAMILY_SAMPLE_SECONDS if with_children else _SAMPLE_SECONDS
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._anonymous_max = 0
        self._first = self.bytes()

    def bytes(self) -> int:
        self._sample()
        return self._anonymous_max + _sum(self._pids(), _shared_bytes)

    def growth(self) -> int:
        return self.bytes() - self._first

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._has_ended.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._has_ended.wait(self._interval):
            self._sample()

    def _sample(self) -> None:
        self._anonymous_max = max(self._anonymous_max, _sum(self._pids(), _anonymous_bytes))


def _family(pid: int) -> list[int]:
    try:
        return [pid, *(it.pid for it in psutil.Process(pid).children(recursive=True))]
    except psutil.NoSuchProcess:
        return []


def _sum(pids: list[int], measure: Callable[[int], int]) -> int:
    total = 0
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            total += measure(pid)
    return total


def _anonymous_bytes(pid: int) -> int:
    _, resident, of_files, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
    return (resident - of_files) * mmap.PAGESIZE


def _shared_bytes(pid: int) -> int:
    return sum(map(int, _SHARED_KIB.findall(Path(f"/proc/{pid}/smaps").read_text(errors="replace")))) << 10
