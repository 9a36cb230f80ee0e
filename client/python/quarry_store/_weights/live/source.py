"""The model that a server follows, and the choice of the version with which all its ranks start."""

import logging
import math
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any

from ..._cluster.client import connect
from ..._core.settings import Options
from ..._kv.identity.digest import show_log
from ...errors import ConfigurationError, DeadlineError, VersionNotFoundError
from ..handle import HeldVersion, Weights

START_SECONDS = 1800.0
"""How long a server waits for the model's first version, by default."""
# A transfer of weights may share its links with those of many other servers.
_TIMEOUT_SECONDS = 60.0
# The ranks meet this often while they wait, because their collective calls have timeouts too.
_MEETING_SECONDS = 5.0
_URL = re.compile(r"(?i:quarry)://(?P<namespace>[^/?]+)/(?P<model>[^?]+)")

logger = logging.getLogger("quarry_store.keys.weights")


@contextmanager
def _interruptible() -> Iterator[None]:
    """Lets Ctrl-C end a wait. vLLM's own handler defers it until the weights are loaded."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)


class Source:
    """`url` names the model. `cluster` and `credentials` default to the environment's."""

    def __init__(self, url: object, cluster: str | None = None, credentials: str | None = None) -> None:
        names = _URL.fullmatch(url.strip()) if isinstance(url, str) else None
        if names is None:
            raise ConfigurationError(f"expected Quarry's weights as quarry://NAMESPACE/MODEL, found {url!r}")
        self.url = names[0]
        self._names = names["namespace"], names["model"]
        self._cluster = cluster
        self._options = Options(timeout=_TIMEOUT_SECONDS, credentials=credentials)
        show_log()

    @cached_property
    def weights(self) -> Weights:
        """Connects at its first use."""
        return connect(self._cluster, **self._options).weights(*self._names)

    @_interruptible()
    def hold_current(self, group: Any, timeout: float) -> HeldVersion:
        """Holds the same version on all ranks of a process group."""
        from ..._core.ranks import Ranks

        ranks = Ranks(group)
        held: list[HeldVersion] = []
        for _ in range(math.ceil(timeout / _MEETING_SECONDS)):
            if version := ranks.on_first(lambda: self._current(min(timeout, _MEETING_SECONDS))):
                # A fast trainer may retire the version before the last rank holds it.
                with suppress(VersionNotFoundError):
                    ranks.on_each(lambda: held.append(self.weights.open(version)))
                    return held[-1]
        raise DeadlineError(f"{self.url} has no version: publish or import one")

    def _current(self, timeout: float) -> str | None:
        try:
            return str(self.weights._native.watch(None, timeout).wait()["id"])
        except DeadlineError as error:
            logger.info("Quarry waits for a version of %s, and the server starts once it has one (%s)", self.url, error)
            return None
