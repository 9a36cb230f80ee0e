"""The model that a server follows, and the choice of the version with which all its ranks start."""

import atexit
import logging
import re
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from ..._cluster.client import Client, connect
from ..._core.settings import Options
from ..._kv.identity.digest import show_log
from ...errors import ConfigurationError, DeadlineError, LostError, VersionNotFoundError
from ..handle import HeldVersion, Reporter, Weights
from .fit import UnfitError, refusal

START_SECONDS = 1800.0
"""How long a server waits for the model's first version, by default."""
# A transfer of weights may share its links with those of many other servers.
_TIMEOUT_SECONDS = 60.0
# The ranks meet this often while they wait, because their collective calls have timeouts too.
_MEETING_SECONDS = 5.0
_URL = re.compile(r"(?i:quarry)://(?P<namespace>[^/?]+)/(?P<model>[^?@]+)(@(?P<selector>[^?@]+))?")
_NAME_BYTES_MAX = 100

logger = logging.getLogger("quarry_store.keys.weights")


def server_name(suffix: object) -> str:
    """The name in a model's list of servers. The suffix tells the servers of one host apart."""
    return f"{socket.gethostname()}:{suffix}".encode()[-_NAME_BYTES_MAX:].decode(errors="ignore")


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
    """`url` names the model, and may add a tag or a version. The other arguments default to the environment's."""

    def __init__(self, url: object, cluster: str | None = None, credentials: str | None = None) -> None:
        names = _URL.fullmatch(url.strip()) if isinstance(url, str) else None
        if names is None:
            raise ConfigurationError(
                f"expected Quarry's weights as quarry://NAMESPACE/MODEL, or with @TAG or @VERSION, found {url!r}"
            )
        self.url = names[0]
        self.model = f"quarry://{names['namespace']}/{names['model']}"
        self.selector: str | None = names["selector"]
        """The tag or the version. Without one, the server follows the current version."""
        self._names = names["namespace"], self.url[names.start("model") :]
        self.access = cluster, credentials
        self._client: Client | None = None
        self._options = Options(timeout=_TIMEOUT_SECONDS, credentials=credentials)
        show_log()

    @cached_property
    def weights(self) -> Weights:
        """Connects at its first use."""
        self._client = connect(self.access[0], **self._options)
        return self._client.weights(*self._names)

    def report(self, name: str) -> Reporter:
        """Enters the server in the model's list, until `close` or the orderly end of the process."""
        atexit.register(self.close)
        return self.weights.report(name)

    def close(self) -> None:
        """Waits up to a second for the cluster to take the server off the list, which would else show it as silent."""
        atexit.unregister(self.close)
        if self._client is not None:
            self._client.close()

    @property
    def is_pinned(self) -> bool:
        """Whether the URL names a version. With a selector, this connects."""
        return self.selector is not None and self.weights.is_pinned

    def pinned_to(self, version: str) -> "Source":
        return Source(f"{self.model}@{version}", *self.access)

    def absence(self) -> str:
        """Why a server that waits for its first version has none, and the remedy."""
        if self.selector is None:
            return f"{self.url} has no version: publish or import one"
        if self.is_pinned:
            return f"{self.model} has no version {self.selector}: publish it, or name a kept one"
        command = f"quarry weights tag {self.model} VERSION {self.selector}"
        return f"{self.model} has no tag {self.selector!r}: set it with `{command}`"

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
            remedy = "name another" if self.selector else "publish or import one"
            cause = f"{self.url} has lost its version {lost}: {remedy}" if lost else self.absence()
            if time.monotonic() >= deadline:
                raise DeadlineError(cause) from error
            logger.info("Quarry waits for a version, and the server starts once it has one. %s", cause)
            logger.debug("Quarry: %s", error)
            return None
