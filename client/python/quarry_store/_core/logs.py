"""Passes the Rust client's log events to the logger `quarry_store`. Only this module's thread takes the GIL."""

import atexit
import logging
import os
import socket
import threading
from contextlib import suppress

from .._native import open_log
from ..errors import InvalidArgumentError

_LEVELS = {logging.DEBUG: "debug", logging.INFO: "info"}
_DATAGRAM_BYTES_MAX = 16 << 10
_FINISH_TIMEOUT = 1.0

_logger = logging.getLogger("quarry_store")
# By process, because a forked child has none of its parent's threads.
_started: dict[int, object] = {}


def start() -> None:
    """Starts once per process, with the filter `$QUARRY_LOG` or else the logger's present level."""
    token = object()
    if _started.setdefault(os.getpid(), token) is not token:
        return
    events = socket.socket(fileno=_open())
    # `socket.setdefaulttimeout` applies to it.
    events.setblocking(True)
    thread = threading.Thread(target=_forward, args=(events,), name="quarry-log", daemon=True)
    thread.start()
    atexit.register(_finish, events, thread, os.getpid())


def _open() -> int:
    if wanted := os.environ.get("QUARRY_LOG", "").strip():
        try:
            events, level = open_log(wanted)
        except InvalidArgumentError as error:
            _logger.warning("QUARRY_LOG=%r is ignored: %s", wanted, error)
        else:
            _logger.setLevel(min(level, logging.WARNING))
            if not _logger.hasHandlers():
                handler = logging.StreamHandler()
                handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
                _logger.addHandler(handler)
            return events
    return open_log(next((name for level, name in _LEVELS.items() if _logger.isEnabledFor(level)), "warn"))[0]


def _forward(events: socket.socket) -> None:
    # The program may close all its descriptors.
    with suppress(OSError):
        while datagram := events.recv(_DATAGRAM_BYTES_MAX):
            level, dropped, text = datagram.decode(errors="replace").split(" ", 2)
            if int(dropped):
                _logger.warning("%s log messages of the Quarry client were dropped", dropped)
            _logger.log(int(level), "%s", text.strip())


def _finish(events: socket.socket, thread: threading.Thread, owner: int) -> None:
    """Lets the thread log the events that are left."""
    if os.getpid() == owner:
        with suppress(OSError):
            events.shutdown(socket.SHUT_RD)
        thread.join(_FINISH_TIMEOUT)
