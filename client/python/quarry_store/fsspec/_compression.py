"""Makes the `close` of a compressed file publish it.

Fsspec's compressors leave their file open. `fsspec.open(...).open()` returns such a compressor without asking the file
system, so only fsspec's registry of compressors can change what it returns. Other files get the same ones as before.
"""

import io
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from fsspec.compression import compr

from ._writing import WriteFile


def wrap_compressors() -> None:
    """Precedes each write, because a program may register a compressor at any time."""
    for name, compress in list(compr.items()):
        if name is not None and not isinstance(compress, _Closing):
            compr[name] = _Closing(compress)


@dataclass(frozen=True)
class _Closing:
    compress: Callable[..., Any]

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        compressor = self.compress(*arguments, **options)
        if arguments and isinstance(arguments[0], WriteFile):
            return CompressedFile(compressor, arguments[0])
        return compressor


class CompressedFile(io.BufferedIOBase):
    """Closes a compressor and then its file."""

    def __init__(self, compressor: Any, file: WriteFile) -> None:
        self._compressor = compressor
        self._file = file

    @property
    def closed(self) -> bool:
        return self._file.closed

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return bool(self._compressor.seekable())

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return int(self._compressor.seek(offset, whence))

    def tell(self) -> int:
        return int(self._compressor.tell())

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._compressor, name)

    def write(self, data: Any, /) -> int:
        return int(self._compressor.write(data))

    def flush(self) -> None:
        """Does nothing, like the file's."""

    def close(self) -> None:
        try:
            if not self._file.closed:
                self._compressor.close()
        except BaseException:
            self._file.discard()
            raise
        self._file.close()

    def _dealloc_warn(self, wrapper: object) -> None:
        self._file._dealloc_warn(wrapper)

    def __del__(self) -> None:
        """See `WriteFile.__del__`."""
