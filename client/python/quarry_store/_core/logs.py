"""Passes log events to the logger `quarry_store` from other threads, so that a stuck handler blocks no call.

The native client sends each event to a socket, as a datagram `LEVEL DROPPED TEXT`. `DROPPED` counts the events that
were lost before it. Python code that must not block calls `log_aside`.
"""

import atexit
import logging
import os
import re
import socket
import sys
import threading
from contextlib import suppress
from functools import partial

from .._native import open_log
from .forks import ForkGuard

_LEVELS = {logging.DEBUG: "debug", logging.INFO: "info"}
_DIRECTIVE = re.compile(r"(\w+(::\w+)*=)?(off|error|warn|info|debug|trace)|quarry\w*(::\w+)*", re.ASCII)
_DATAGRAM_BYTES_MAX = 16 << 10
_FINISH_TIMEOUT = 1.0
_HANDLER_TIMEOUT = 0.05
_WAITING_MAX = 16

_logger = logging.getLogger("quarry_store")
# The key is the process ID, because a forked child has none of its parent's threads.
_started: dict[int, object] = {}
# These threads of `log_aside` may still be inside a handler.
_waiting: list[threading.Thread] = []
# A handler holds the lock of its stream while it writes.
_fork_guard = ForkGuard()


class _StandardError(logging.Handler):
    """Takes no lock, because Python's exit would wait for that of a thread whose write is stuck."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))

    def createLock(self) -> None:
        self.lock = None

    def handle(self, record: logging.LogRecord) -> bool:
        line = self.format(record) + "\n"
        # The program may have closed or removed the stream.
        with suppress(OSError, ValueError, AttributeError):
            if sys.stderr is sys.__stderr__:
                os.write(2, line.encode(errors="replace"))
            else:
                sys.stderr.write(line)
        return True


def _log(level: int, message: str, *arguments: object, error: BaseException | None = None) -> None:
    """Logs as the logger does, but with `_StandardError` in the place of `logging.lastResort`."""
    with _fork_guard.lock:
        if _logger.hasHandlers():
            _logger.log(level, message, *arguments, exc_info=error)
        elif logging.lastResort and level >= logging.lastResort.level and _logger.isEnabledFor(level):
            details = (type(error), error, error.__traceback__) if error else None
            _StandardError().handle(_logger.makeRecord(_logger.name, level, "", 0, message, arguments, details))


def log_aside(level: int, message: str, *arguments: object, error: BaseException | None = None) -> None:
    """Logs a rare message on a serving path. Only the first one that meets a stuck handler waits, for 50 ms."""
    _waiting[:] = [thread for thread in _waiting if thread.is_alive()]
    if len(_waiting) >= _WAITING_MAX:
        return
    log = partial(_log, level, message, *arguments, error=error)
    thread = threading.Thread(target=log, name="quarry-log", daemon=True)
    # No thread starts while the interpreter exits.
    with suppress(RuntimeError):
        thread.start()
        thread.join(0 if _waiting else _HANDLER_TIMEOUT)
        _waiting.append(thread)


def start() -> None:
    """Starts once per process, with the filter `$QUARRY_LOG` or else the logger's present level."""
    # `setdefault` is atomic, so only the first thread gets its own token back.
    token = object()
    if _started.setdefault(os.getpid(), token) is not token:
        return
    events = socket.socket(fileno=_open())
    # The socket would otherwise inherit the program's `socket.setdefaulttimeout`.
    events.setblocking(True)
    thread = threading.Thread(target=_forward, args=(events,), name="quarry-log", daemon=True)
    thread.start()
    atexit.register(_finish, events, thread, os.getpid())


def _open() -> int:
    """Sets the filter of the native client's log, and returns the file descriptor of its socket."""
    wanted = os.environ.get("QUARRY_LOG", "").strip()
    directives = _directives(wanted)
    if not directives:
        if wanted:
            _logger.warning("QUARRY_LOG=%r is ignored: expected a level such as debug, or TARGET=LEVEL", wanted)
        return open_log(next((name for level, name in _LEVELS.items() if _logger.isEnabledFor(level)), "warn"))[0]
    events, level = open_log(directives)
    _logger.setLevel(min(level, logging.WARNING))
    if not _logger.hasHandlers():
        _logger.addHandler(_StandardError())
    return events


def _directives(text: str) -> str | None:
    """Translates Python's names for the level and the logger. Targets that `text` does not name keep their warnings."""
    text = "".join(text.lower().split()).replace("warning", "warn").replace("quarry_store", "quarry")
    directives = [it for it in text.split(",") if it]
    if not directives or not all(map(_DIRECTIVE.fullmatch, directives)):
        return None
    has_default = any("=" not in it and not it.startswith("quarry") for it in directives)
    return ",".join(directives if has_default else ["warn", *directives])


def _forward(events: socket.socket) -> None:
    # The program may close all its descriptors.
    with suppress(OSError):
        while datagram := events.recv(_DATAGRAM_BYTES_MAX):
            level, dropped, text = datagram.decode(errors="replace").split(" ", 2)
            if int(dropped):
                _log(logging.WARNING, "%s log messages of the Quarry client were dropped", dropped)
            _log(int(level), "%s", text.strip())


def _finish(events: socket.socket, thread: threading.Thread, owner: int) -> None:
    """Lets the thread log the events that are left."""
    if os.getpid() == owner:
        with suppress(OSError):
            events.shutdown(socket.SHUT_RD)
        thread.join(_FINISH_TIMEOUT)
