"""Moves one server to each new version: all ranks stage it, and only then the server pauses and copies.

A server that cannot stage a version keeps serving its own, and tries again, unless the version does not fit. One whose
copy fails has no usable weights. It stays paused until it has loaded another kept version. The cause may pass, so it
refuses the version only after a second failure.

The *current* version is the one that the server's URL names, which may be that of a tag.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Generic, NamedTuple, Protocol, TypeVar

from ..._core.calls import in_thread, run
from ...errors import ConfigurationError, DeadlineError, VersionNotFoundError
from ..handle import Reporter
from .fetch import Progress
from .fit import UnfitError, refusal
from .source import START_SECONDS, Source, logger

_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 0.01, 0.25
_RETRY_SECONDS_MIN, _RETRY_SECONDS_MAX = 0.5, 10.0
_WATCH_SECONDS, _START_WATCH_SECONDS = 30.0, 5.0
# A model keeps fewer versions than this, and no other can become current again.
_SETBACKS_MAX = 32


class Stages(Protocol):
    async def stage(self, version: str) -> Sequence[Progress]:
        """The result of `Fetch.advance` on each rank."""


Ranks = TypeVar("Ranks", bound=Stages)


class Engine(Stages, Protocol):
    """The calls with which an engine's front end reaches all its ranks."""

    async def pause(self) -> bool:
        """Lets running requests finish, makes new ones wait, and empties the caches.

        Returns false if a user has paused the engine or put it to sleep. `resume` follows in any case.
        """

    async def apply(self, version: str) -> None:
        """Copies the staged version into the model."""

    async def resume(self) -> None:
        """Ends the pause, but not that of a user."""


class _Kind(Enum):
    FAILED_ONCE = auto()
    FAILED_AGAIN = auto()
    UNFIT = auto()


class _Setback(NamedTuple):
    """Why a version is not in the model: its copy has failed, or it does not fit."""

    kind: _Kind
    error: str


@dataclass
class _State:
    loaded: str | None
    """The last version that all ranks have loaded."""
    is_paused: bool = False
    """Whether a copy has begun and not succeeded. The model then has no usable weights."""
    current: str | None = None
    """The model's current version, as last seen."""
    failure: str = ""
    """Why the last try for the current version has failed."""
    setbacks: dict[str, _Setback] = field(default_factory=dict)
    """By version, the latest last."""

    @property
    def served(self) -> str | None:
        return None if self.is_paused else self.loaded

    @property
    def refused(self) -> str | None:
        """The current version, if a server that has weights does not try it again."""
        setback = self.setbacks.get(self.current or "")
        return self.current if setback and setback.kind is not _Kind.FAILED_ONCE else None

    @property
    def error(self) -> str:
        setback = self.setbacks.get(self.current or "")
        return setback.error if setback else self.failure

    def record(self, version: str, cause: object, *, is_unfit: bool) -> str:
        """Returns the error for the log."""
        has_failed = self.setbacks.pop(version, None) is not None
        if is_unfit:
            setback = _Setback(_Kind.UNFIT, refusal(version, cause))
        elif has_failed:
            setback = _Setback(_Kind.FAILED_AGAIN, refusal(version, f"it does not load: {cause}"))
        else:
            setback = _Setback(_Kind.FAILED_ONCE, f"version {version} has failed to load, and is tried again: {cause}")
        self.setbacks = dict([*self.setbacks.items(), (version, setback)][-_SETBACKS_MAX:])
        return setback.error

    def see(self, current: str) -> None:
        if current != self.current or current == self.served:
            self.current, self.failure = current, ""

    def serve(self, version: str) -> None:
        if version == self.current:
            self.failure = ""
        self.setbacks.pop(version, None)
        self.loaded, self.is_paused = version, False

    def ways_back(self, kept: Sequence[str]) -> list[str]:
        """The versions for a server without weights to try. It has nothing to lose, so failed ones follow the others.

        Within each group, the current one comes first, then its own, and then the newest.
        """
        fitting = [it for it in reversed(kept) if it not in self.setbacks or self.setbacks[it].kind is not _Kind.UNFIT]
        return sorted(fitting, key=lambda it: (it in self.setbacks, it != self.current, it != self.loaded))


class BaseFollower(ABC, Generic[Ranks]):
    """Watches a model, and reports. `version` is the one that all ranks have loaded, if they agree."""

    def __init__(self, source: Source, engine: Ranks, version: str | None) -> None:
        self._source, self._engine = source, engine
        self._state = _State(version)
        self._retry_seconds = _RETRY_SECONDS_MIN
        self._reporter: Reporter | None = None
        self._task: asyncio.Task[None] | None = None

    async def start(self, name: str, timeout: float = START_SECONDS) -> None:
        """Enters the server in the model's list, and follows in the background. Without weights, it first gets some."""
        self._reporter = await in_thread(lambda: self._source.report(name))
        self._report()
        deadline = time.monotonic() + timeout
        while self._state.served is None:
            if self._state.refused:
                raise ConfigurationError(f"cannot start with {self._source.url}: {self._state.error}")
            if time.monotonic() > deadline:
                cause = self._state.error or self._source.absence()
                raise DeadlineError(f"this server has got no version of {self._source.url}: {cause}")
            if await self._has_version(min(max(deadline - time.monotonic(), 0), _START_WATCH_SECONDS)):
                await self._try_to_advance()
        # A step may be published again, and a pin must not move even then.
        if not self._source.is_pinned:
            self._task = asyncio.create_task(self._follow())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._source.close()

    @abstractmethod
    async def _switch(self, version: str) -> None:
        """Tries once to serve a version, and records the result."""

    async def _has_version(self, seconds: float) -> bool:
        """Raises if a pinned version is no longer kept. `_try_to_advance` deals with other errors."""
        try:
            if await self._watch(None, seconds) is None and not self._state.is_paused:
                logger.info(
                    "Quarry waits for a version, and the server starts once it has one. %s", self._source.absence()
                )
                return False
        except VersionNotFoundError:
            raise
        except Exception as error:
            logger.debug("Quarry: %s", error)
        return True

    async def _follow(self) -> None:
        while True:
            await self._try_to_advance()

    async def _try_to_advance(self) -> None:
        try:
            await self._advance()
            self._retry_seconds = _RETRY_SECONDS_MIN
        except Exception as error:
            self._state.failure = str(error) or repr(error)
            self._warn(self._state.failure)
            await self._wait_for_change(self._retry_seconds)
            self._retry_seconds = min(2 * self._retry_seconds, _RETRY_SECONDS_MAX)

    async def _advance(self) -> None:
        state, current = self._state, await self._watch(None, _WATCH_SECONDS)
        if current is not None:
            state.see(current)
            self._report()
        if state.is_paused:
            await self._recover()
        elif current is None:
            return
        elif current in (state.served, state.refused):
            await self._watch(current, _WATCH_SECONDS)
        else:
            await self._switch(current)

    async def _recover(self) -> None:
        state, failures = self._state, []
        kept = [it["id"] for it in await run(self._source.weights._native.versions())]
        if self._source.selector is not None:
            # The others have not been released to this server.
            kept = [it for it in kept if it in (state.current, state.loaded)]
        for version in state.ways_back(kept):
            try:
                await self._switch(version)
            except Exception as error:
                failures.append(str(error))
            if not self._state.is_paused:
                return
        summary = "no kept version loads, so publish another"
        if self._source.selector is not None:
            summary = f"neither {self._source.url} nor the server's own version loads, and it takes no other"
        raise RuntimeError("; ".join([summary, *failures]))

    def _warn(self, error: str) -> None:
        served = self._state.served
        has = f"keeps version {served}" if served else "has no weights"
        logger.warning("Quarry: this server %s of %s: %s", has, self._source.url, error)
        self._report()

    def _report(self) -> None:
        if self._reporter is not None:
            self._reporter.set(self._state.served, error=self._state.error, refused=self._state.refused)

    async def _wait_for_change(self, seconds: float) -> None:
        """Waits before another try, unless the model gets a new version."""
        try:
            await self._watch(await self._watch(None, 0), seconds)
        except Exception:
            await asyncio.sleep(seconds)

    async def _watch(self, after: str | None, seconds: float) -> str | None:
        try:
            return str((await run(self._source.weights._native.watch(after, seconds)))["id"])
        except DeadlineError:
            return None

    async def _stage(self, version: str) -> None:
        """Each rank's fetch ends by itself once it makes no progress."""
        began = time.monotonic()
        while True:
            ranks = await self._engine.stage(version)
            if all(it["is_staged"] for it in ranks):
                return
            if unfit := [it["failure"] or "" for it in ranks if it["is_unfit"]]:
                raise UnfitError(min(unfit))
            if failures := [it["failure"] for it in ranks if it["failure"]]:
                raise RuntimeError(f"version {version} is not staged: {min(failures)}")
            await asyncio.sleep(min(_POLL_SECONDS_MIN + (time.monotonic() - began) / 20, _POLL_SECONDS_MAX))


class Follower(BaseFollower[Engine]):
    """Follows whole models."""

    async def _switch(self, version: str) -> None:
        try:
            await self._stage(version)
        except UnfitError as error:
            self._warn(self._state.record(version, error, is_unfit=True))
            return

        began = time.monotonic()
        if not self._state.is_paused and not await self._pause(version):
            # By the time that the user resumes, another version may be current.
            await asyncio.sleep(_POLL_SECONDS_MAX)
            return
        drained = time.monotonic()
        try:
            await self._engine.apply(version)
        except Exception as error:
            self._warn(self._state.record(version, error, is_unfit=False))
            return
        await self._engine.resume()

        self._state.serve(version)
        self._report()
        times = drained - began, time.monotonic() - drained
        logger.info("Quarry: serving version %s. Requests drained for %.2f s, and paused for %.2f s.", version, *times)

    async def _pause(self, version: str) -> bool:
        try:
            # During the drain, a user's reload may have used the stage.
            if await self._engine.pause():
                self._state.is_paused = all(it["is_staged"] for it in await self._engine.stage(version))
        finally:
            if not self._state.is_paused:
                await self._engine.resume()
        return self._state.is_paused
