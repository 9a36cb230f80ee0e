"""Opens objects as files, which is how torch saves and loads. `_reading` and `_writing` have the files themselves."""

import os
from typing import Any

from fsspec.compression import compr
from fsspec.core import get_compression

from ..._checkpoints import by_url
from ..._core.calls import complete
from ..._objects.entry import Entry
from .. import _compression, _writing
from .._callers import is_torch, is_torchtitan, reported_to_trainer
from .._reading import ReadFile
from .._writing import WriteFile
from .base import Base


class Files(Base):
    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """Opens an object in mode `r`, `w`, `x` or `a`, as text or with `b`. A writer takes options such as `ttl`.

        A reader sees one version. A writer publishes the whole object when it is closed. Mode `a` writes it anew, up to
        64 MiB, and so needs a namespace with `overwrite`.
        """
        if mode not in ("wb", "xb", "ab") or not (compression := get_compression(os.fspath(path), compression)):
            return super().open(path, mode, block_size, cache_options, compression, **options)

        # A transaction must get the file itself, and not its compressor.
        file = super().open(path, mode, **options)
        return compr[compression](file, mode="w")

    def _open(
        self, path: str, mode: str = "rb", block_size: int | None = None, autocommit: bool = True, **options: Any
    ) -> ReadFile | WriteFile:
        if mode not in ("rb", "wb", "xb", "ab"):
            raise NotImplementedError(f"an object is read or written whole: mode {mode!r} is not supported")

        entry = complete(self._locate(path))
        if mode == "rb":
            return self._open_to_read(entry, block_size, options)

        _compression.wrap_compressors()

        # An object cannot grow, so an append writes it anew.
        start = b""
        put_options = self._put_options(options, mode == "xb")
        if mode == "ab":
            start, put_options = complete(_writing.read_for_append(entry, put_options))

        if is_torch(self._caller):
            draft = by_url.Draft.begin_for_torch(entry, put_options, self._replace_checkpoints)
        else:
            draft = by_url.Draft.begin(entry, put_options, "any")
        with reported_to_trainer(self._caller, path):
            return WriteFile(self, complete(draft), self._caller, autocommit, start)

    def _open_to_read(self, entry: Entry, block_size: int | None, options: dict[str, Any]) -> ReadFile:
        file = ReadFile(self, entry, block_size, options)
        if by_url.is_marker(entry.key) and is_torch(self._caller):
            complete(by_url.begin_load(entry, file.details["state"] is None, is_torchtitan(self._caller)))
        return file
