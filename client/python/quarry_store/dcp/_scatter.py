"""Reads many ranges of objects into their buffers, and fetches each page once."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple, Self

from .._checkpoints.folder import Folder
from .._core.calls import complete
from .._native import PAGE_BYTES
from .._objects.reader import Opened
from ..errors import IntegrityError

_THREADS = 8
"""A read of a small tensor has one page in flight, so this many keep as many data nodes at work."""


class Range(NamedTuple):
    """The bytes of the file `name` from `start` on, which fill `view`."""

    name: str
    start: int
    view: memoryview

    @property
    def end(self) -> int:
        return self.start + len(self.view)

    def cut(self, start: int, end: int) -> "Range":
        return Range(self.name, start, self.view[start - self.start : end - self.start])


def plan_reads(ranges: Iterable[Range]) -> list[list[Range]]:
    """Returns the ranges of each read, in file order: one run of whole pages, or all pieces of one page."""
    runs = []
    pages: defaultdict[tuple[str, int], list[Range]] = defaultdict(list)
    for it in ranges:
        # The whole pages lie between `first` and `last`: the start rounded up, and the end rounded down.
        first = min(it.start + -it.start % PAGE_BYTES, it.end)
        last = max(it.end - it.end % PAGE_BYTES, first)
        if first < last:
            runs.append([it.cut(first, last)])
        for start, end in ((it.start, first), (last, it.end)):
            if start < end:
                pages[it.name, start // PAGE_BYTES].append(it.cut(start, end))
    return sorted([*runs, *pages.values()], key=lambda read: (read[0].name, read[0].start))


class Scatter:
    """Reads from the files of a folder. Each file stays at the version of its first read."""

    def __init__(self, folder: Folder) -> None:
        self._folder = folder
        self._opened: dict[str, Opened] = {}
        self._threads = ThreadPoolExecutor(_THREADS, "quarry-load")

    def start(self, ranges: Sequence[Range]) -> list[Future[None]]:
        names = [*{it.name for it in ranges} - self._opened.keys()]
        self._opened.update(zip(names, self._threads.map(self._open, names), strict=True))
        return [self._threads.submit(self._read, read) for read in plan_reads(ranges)]

    def _open(self, name: str) -> Opened:
        return complete(self._folder.objects._open(self._folder.key(name), self._folder.timeout, read_once=True))

    def _read(self, ranges: list[Range]) -> None:
        opened = self._opened[ranges[0].name]
        span = range(min(it.start for it in ranges), max(it.end for it in ranges))
        if span.stop > opened.stat.size:
            raise IntegrityError(
                f"{opened.stat.key} has {opened.stat.size} bytes, but the checkpoint needs {span.stop}"
            )
        if len(ranges) == 1:
            complete(opened.read_into(span, ranges[0].view))
            return
        page = memoryview(complete(opened.read(span)))
        for it in ranges:
            it.view[:] = page[it.start - span.start : it.end - span.start]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        # This waits for the running reads, which write to the caller's memory.
        self._threads.shutdown(cancel_futures=True)
