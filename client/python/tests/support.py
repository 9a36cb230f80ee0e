"""Faults, waiting, and the code blocks of the docs."""

import mmap
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent
from typing import TypeVar

from quarry_store import LocalCluster

T = TypeVar("T")
MIB = 1 << 20
ROOT = Path(__file__).parents[3]


def link_blobs(snapshot: Path) -> None:
    """Turns the files of a folder in Hugging Face's cache into links to blobs, as a download leaves them."""
    (blobs := snapshot.parents[1] / "blobs").mkdir(exist_ok=True)
    for file in list(snapshot.iterdir()):
        blob = file.resolve().rename(blobs / f"{snapshot.name}-{file.name}")
        file.unlink(missing_ok=True)
        file.symlink_to(f"../../blobs/{blob.name}")


def payload(seed: object, size: int) -> bytes:
    return random.Random(str(seed)).randbytes(size)


def eventually(check: Callable[[], T | None], timeout: float = 60) -> T:
    """Returns the first true result of `check`."""
    deadline = time.monotonic() + timeout
    while not (result := check()):
        assert time.monotonic() < deadline, f"still false after {timeout} s"
        time.sleep(0.02)
    return result


def nodes(cluster: LocalCluster, kind: str = "") -> list[int]:
    """The process IDs of the `meta` nodes, the `data` nodes, or all."""
    return [pid for name, pid in cluster.pids.items() if name.startswith(kind)]


@contextmanager
def frozen(pids: list[int]) -> Iterator[None]:
    """Stalls processes: their sockets stay open, but nothing answers."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        threads = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/stat")]
        eventually(lambda: all(not file.exists() or ") T " in file.read_text() for file in threads))
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def damage(pids: Iterable[int], pattern: bytes) -> None:
    """Flips a bit wherever `pattern` occurs in the regions of an `own_cluster`'s data nodes."""
    flips = 0
    for pid in pids:
        spans = re.findall(r"^(\w+)-(\w+) rw-[ps]", Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE)
        with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
            for start, end in ((int(start, 16), int(end, 16)) for start, end in spans):
                if end - start >= 256 * MIB:
                    for match in re.finditer(re.escape(pattern), os.pread(memory.fileno(), end - start, start)):
                        flips += os.pwrite(memory.fileno(), bytes([pattern[0] ^ 1]), start + match.start())
    assert flips, "no data node holds the pattern"


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


def run_python(script: str, *arguments: object) -> str:
    """Runs a script in a new interpreter and returns its output."""
    script = dedent(script)
    if ".up(" in script:
        check = Path(__file__).with_name("exit_on_panic.py").read_text()
        script = f"exec({check!r}, {{}})\n{script}"
    command = [sys.executable, "-P", "-c", script, *map(str, arguments)]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=200).stdout


def logged_settings(log: str) -> set[str]:
    """The words of the form `name=value` in a log's lines about keys."""
    lines = re.findall(r"Quarry, .*?: (?:keys contain|sharing as \w+, with) (.*)", log)
    return {word for line in lines for word in re.split(r" (?=[\w./]+=)", line)}


def code_blocks(page: str, language: str) -> list[str]:
    """The fenced blocks of a page, which is named from the repository's root."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    assert blocks, f"{page} has no {language} block"
    return blocks
