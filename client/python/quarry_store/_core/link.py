"""Gives each process its own connection, so that handles survive pickling and forks."""

import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Generic, TypeVar

from .._native import Call, Client, connect
from ..errors import ClosedError
from . import logs
from .settings import Settings

N = TypeVar("N")
T = TypeVar("T")

_logger = logging.getLogger("quarry_store")

# A worker may unpickle a handle for each of its tasks. They share one connection.
_unpickled: dict[Settings, "Link"] = {}
# Each process ID has its own lock, because a fork may copy a lock that another thread holds.
_locks: dict[int, threading.Lock] = {}


def open_connection(settings: Settings) -> Call[Client]:
    logs.start()
    return connect(settings)


class Link:
    """The settings of a connection, and the connection of this process once it is needed."""

    def __init__(self, settings: Settings, client: Client | None = None) -> None:
        # A worker may have another working directory.
        self._settings = settings.with_absolute_paths()
        self._clients = {os.getpid(): client} if client else {}
        self._closed = False
        self._threads: list[threading.Thread] = []

    def client(self) -> Client:
        """Returns the connection of this process, and opens it at the first use."""
        pid = os.getpid()
        if pid not in self._clients:
            with _locks.setdefault(pid, threading.Lock()):
                if self._closed:
                    raise ClosedError("the client is closed")
                if pid not in self._clients:
                    self._clients = {pid: open_connection(self._settings).wait()}
        return self._clients[pid]

    def existing(self) -> Client | None:
        """The connection of this process, if it has one."""
        return self._clients.get(os.getpid())

    def in_background(self, subject: str, work: Callable[[], T]) -> Future[T]:
        """Runs `work` on a thread for which the interpreter waits at its exit. `subject` names it in the log."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(work())
            except BaseException as error:
                # A script may never read the future.
                _logger.error("%s failed: %s", subject, error)
                future.set_exception(error)

        thread = threading.Thread(target=run, name="quarry", daemon=False)
        thread.start()
        self._threads = [*(it for it in self._threads if it.is_alive()), thread]
        return future

    def finish_background(self) -> None:
        """Waits for the work of `in_background`, each step of which has a deadline."""
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join()

    def close(self) -> Call[object] | None:
        """Starts to close the connection of this process, if it has one."""
        self._closed = True
        if _unpickled.get(self._settings) is self:
            _unpickled.pop(self._settings, None)
        client = self.existing()
        return client.close() if client else None

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle, (self._settings,)


def _unpickle(settings: Settings) -> Link:
    return _unpickled.setdefault(settings, Link(settings))


class Handle(Generic[N]):
    """A namespace that is opened again by its name at its first use in another process."""

    def __init__(self, native: N, link: Link) -> None:
        self._opened = {os.getpid(): native}
        self._link = link

    def _reopen(self, client: Client) -> N:
        raise NotImplementedError

    @property
    def _native(self) -> N:
        pid = os.getpid()
        if pid not in self._opened:
            self._opened = {pid: self._reopen(self._link.client())}
        return self._opened[pid]

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_opened": {}}
