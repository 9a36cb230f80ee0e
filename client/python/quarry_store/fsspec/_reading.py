"""A file that reads one version of an object."""

import os
from typing import Any

from fsspec.spec import AbstractBufferedFile

from .._core.calls import complete
from .._objects.entry import Entry
from .._objects.reader import Cursor
from ..errors import ConflictError


class ReadFile(AbstractBufferedFile):
    """Reads ahead like `ObjectReader`, unless it gets a `cache_type`. It survives pickling and forks."""

    loc: int

    def __init__(self, fs: Any, entry: Entry, block_size: int | None, options: dict[str, Any]) -> None:
        self._entry = entry
        self._version = options.get("version")
        self._cursors: dict[int, Cursor] = {}
        self.details = entry.details(self._cursor.opened.stat)
        cache_type = options.get("cache_type") or "none"
        cache_options = options.get("cache_options")
        # The base class pickles `version` with its other keyword arguments.
        super().__init__(
            fs, entry.path, "rb", block_size, True, cache_type, cache_options, self.size, version=self._version
        )

    @property
    def _cursor(self) -> Cursor:
        pid = os.getpid()
        if pid not in self._cursors:
            opened = complete(self._entry.open())
            version = self._entry.details(opened.stat)["version"]
            if self._version not in (None, version):
                raise ConflictError(f"{self._entry.path} was replaced after it was opened")
            self._version, self._cursors = version, {pid: Cursor(opened)}
        return self._cursors[pid]

    def _fetch_range(self, start: int, end: int) -> bytes:
        cursor = self._cursor
        cursor.position = start
        with self._entry.errors():
            return complete(cursor.read(max(0, end - start)))

    def readinto(self, buffer: Any) -> int:
        if self.closed or self.cache.name != "none":
            return int(super().readinto(buffer))
        view = memoryview(buffer).cast("B")
        cursor = self._cursor
        cursor.position = self.loc
        done = 0
        with self._entry.errors():
            while length := complete(cursor.read_some(view[done:])):
                done += length
        self.loc += done
        return done

    def readline(self, size: int | None = -1) -> bytes:
        # The base class copies a whole block for each line.
        line: bytes = self.readuntil(b"\n", blocks=1024)
        if size is not None and 0 <= size < len(line):
            self.loc -= len(line) - size
            return line[:size]
        return line

    def close(self) -> None:
        self._cursors = {}
        super().close()
