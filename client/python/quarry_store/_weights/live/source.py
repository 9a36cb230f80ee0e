"""The model that a server follows, and the choice of the version with which all its ranks start."""

import logging
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from ..._cluster.client import connect
from ..._core.settings import Options
from ..._kv.identity.digest import show_log
from ...errors import ConfigurationError, DeadlineError, LostError, VersionNotFoundError
from ..handle import HeldVersion, Weights
from .fit import UnfitError, refusal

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

    def load_current(self, group: Any, timeout: float, load: Callable[[HeldVersion], None]) -> None:
        """Loads the same version on all ranks of a process group. If that is lost, it waits for the next one."""
        deadline, lost = time.monotonic() + timeout, None
        while True:
            with self.hold_current(group, deadline - time.monotonic(), lost) as held:
                if self.try_load(group, held, load):
                    return
                lost = held.id

    def try_load(self, group: Any, held: HeldVersion, load: Callable[[HeldVersion], None]) -> bool:
        """Returns whether all ranks have loaded a first version. They have not if the cluster has lost a part."""
        from ..._core.ranks import Ranks

        try:
            Ranks(group).on_each(lambda: load(held))
        except UnfitError as error:
            raise ConfigurationError(refusal(held.id, error)) from None
        except LostError as error:
            logger.warning("Quarry: %s", error)
            return False
        return True

    @_interruptible()
    def hold_current(self, group: Any, timeout: float, lost: str | None = None) -> HeldVersion:
        """Holds the same version on all ranks of a process group, other than the `lost` one."""
        from ..._core.ranks import Ranks

        ranks, deadline = Ranks(group), time.monotonic() + timeout
        held: list[HeldVersion] = []
        while True:
            version = ranks.on_first(lambda: self._current(lost, deadline))  # noqa: B023
            try:
                if version:
                    ranks.on_each(lambda: held.append(self.weights.open(version)))  # noqa: B023
                    return held[-1]
            except LostError:
                lost = version
            except VersionNotFoundError:
                # A fast trainer may retire the version before the last rank holds it.
                pass
            while held:
                held.pop().release()

    def _current(self, lost: str | None, deadline: float) -> str | None:
        seconds = max(min(deadline - time.monotonic(), _MEETING_SECONDS), 0)
        try:
            return str(self.weights._native.watch(lost, seconds).wait()["id"])
        except DeadlineError as error:
            if time.monotonic() >= deadline:
                found = f"has lost its version {lost}" if lost else "has no version"
                raise DeadlineError(f"{self.url} {found}: publish or import one") from error
            logger.info("Quarry waits for a version of %s, and the server starts once it has one.", self.url)
            logger.debug("Quarry: %s", error)
            return None
