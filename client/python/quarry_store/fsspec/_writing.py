"""Files that publish their object whole or not at all."""

import errno
import io
import logging
import os
import sys
from typing import Any, Literal, Self

from .._checkpoints.by_url import Draft
from .._core.buffers import source
from .._core.calls import Steps, complete
from .._objects.entry import Entry
from .._objects.options import PutOptions
from ._callers import Caller, is_leaving_block, reported_to_trainer

BUFFER_BYTES = 256 << 10
"""A file gathers shorter writes, because each call of the client costs a switch of threads."""
APPEND_BYTES_MAX = 64 << 20

_logger = logging.getLogger("quarry_store")


def read_for_append(entry: Entry, options: PutOptions) -> Steps[tuple[bytes, PutOptions]]:
    """Returns the object's bytes, and the options of a put that replaces exactly those."""
    entry.check_key()
    if not entry.objects.overwrite:
        raise NotImplementedError(f"appending replaces the object, so {entry.objects.name} needs the option overwrite")
    # Even with `cluster_only`, since the put would replace what only the origin has.
    if not (yield from entry.with_origin.stat()):
        return b"", options | {"if_absent": True}
    opened = yield from entry.open()
    stat = opened.stat
    if stat.size > APPEND_BYTES_MAX:
        message = f"appending copies the whole object, so it is limited to objects of {APPEND_BYTES_MAX >> 20} MiB"
        raise OSError(errno.EFBIG, message, entry.path)
    if stat.version is None:
        raise PermissionError(errno.EPERM, "Quarry does not replace another program's object", entry.path)
    kept = PutOptions(content_type=stat.content_type, metadata=stat.metadata)
    with entry.errors():
        return (yield from opened.read(range(stat.size))), kept | options | {"if_version": stat.version}


class WriteFile(io.BufferedIOBase):
    """Publishes at the end of its `with` block, at `close`, or with its transaction.

    A file that may be partial is discarded: if an exception leaves its block, if it is closed while an exception is
    handled, which then raises, or if it is never closed.
    """

    mode = "wb"
    # "written" is closed but not yet committed. The default applies if `__init__` raises.
    _state: Literal["open", "written", "published", "discarded", "failed"] = "discarded"

    def __init__(self, fs: Any, draft: Draft, caller: Caller, autocommit: bool, start: bytes = b"") -> None:
        self.fs = fs
        self.path = draft.entry.path
        self.autocommit = autocommit
        self._draft = draft
        self._caller = caller
        self._buffer = bytearray(start)
        self._size = len(start)
        self._is_in_block = False
        self._is_abandoned = False
        # A file may be opened inside an `except` block. That earlier exception must not make `close` discard it.
        self._handled_at_open = sys.exception()
        self._pid = os.getpid()
        self._state = "open"

    @property
    def closed(self) -> bool:
        return self._state != "open"

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._size

    def write(self, data: Any, /) -> int:
        if self.closed:
            raise ValueError(f"the file {self.path} is closed")
        view = source(data)
        if len(self._buffer) + view.nbytes <= BUFFER_BYTES:
            self._buffer += view
        else:
            self._send(view)
        self._size += view.nbytes
        return view.nbytes

    def flush(self) -> None:
        """Does nothing: no byte is readable or durable before the object is published."""

    def close(self) -> None:
        handled = sys.exception()
        if handled is self._handled_at_open:
            handled = None
        # After a failed write, the exception that is being handled says more than another one would.
        if self.closed and (self._state != "failed" or handled):
            return
        if self._is_abandoned and not self._is_in_block:
            self._abandon()
        elif handled and is_leaving_block(handled):
            # Text wrappers, `fsspec.open` and pandas end their blocks by `close`. The block's exception must stay.
            _logger.warning("%s is discarded, because %s ended its block", self.path, type(handled).__name__)
            self.discard()
            if self._is_in_block:
                # The file's own block may go on, and must not end as if it had published.
                self._state = "failed"
        else:
            try:
                self._close(handled)
            except Exception as error:
                # pyarrow ignores an error of `close`.
                _logger.error("Closing %s failed: %s", self.path, error)
                raise

    def _close(self, handled: BaseException | None) -> None:
        self._check_not_failed()
        # A handler that saves its results looks like a `finally` that cleans up after half a file.
        if handled and not self._is_in_block:
            self.discard()
            cause = f"it was closed during {type(handled).__name__} and may be partial"
            advice = "close a whole file after the `except` or `finally`"
            raise OSError(errno.ECANCELED, f"the file is discarded, because {cause}; {advice}", self.path)
        self._state = "written"
        if self.autocommit and not self._is_in_block:
            self.commit()

    def _check_not_failed(self) -> None:
        if self._state == "failed":
            raise OSError(errno.EIO, "the file is not published, because an earlier write has failed", self.path)

    def commit(self) -> None:
        """Publishes the object, unless it is discarded."""
        self._check_not_failed()
        if self._state in ("open", "written"):
            self._send(None)
            self._state = "failed"  # Stays if the publish raises.
            with reported_to_trainer(self._caller, self.path):
                complete(self._draft.publish())
            self._state = "published"

    def discard(self) -> None:
        """Drops the bytes, unless the object is published."""
        if self._state != "published":
            self._state = "discarded"
            self._draft.abort()

    def _send(self, view: memoryview | None) -> None:
        try:
            with reported_to_trainer(self._caller, self.path):
                if self._buffer:
                    complete(self._draft.write(self._buffer))
                if view is not None:
                    complete(self._draft.write(view))
        except BaseException:
            self._state = "failed"
            self._draft.abort()
            raise
        self._buffer = bytearray()

    def __enter__(self) -> Self:
        self._is_in_block = True
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        if kind is not None:
            self.discard()
        elif self.autocommit:
            self.commit()
        elif self._state == "open":
            self._state = "written"

    def __del__(self) -> None:
        """Replaces the base class's `close`, which would publish an incomplete object. The native writer aborts."""
        if self._state == "open":
            self._abandon()

    def _dealloc_warn(self, wrapper: object) -> None:
        """The wrappers of `io` call this before `close` if they are collected without having been closed."""
        self._is_abandoned = True

    def _abandon(self) -> None:
        self._state = "discarded"
        if self._pid == os.getpid():
            _logger.error("%s is discarded, because it was never closed", self.path)
