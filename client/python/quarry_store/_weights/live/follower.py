"""Moves one server to each new version: all ranks stage it, and only then the server pauses and copies.

A server that cannot stage a version keeps serving its own, and tries again. One whose copy fails has no usable weights.
It stays paused, and goes back to the version that it had, or on to a newer one.
"""

import asyncio
import socket
import time
from collections.abc import Sequence
from typing import Protocol

from ..._core.calls import in_thread, run
from ...errors import DeadlineError
from .source import Source, logger
from .stage import FETCHING, STAGED

_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 0.01, 0.25
_RETRY_SECONDS_MIN, _RETRY_SECONDS_MAX = 0.5, 10.0
_WATCH_SECONDS = 30.0
_NAME_BYTES_MAX = 100


class Engine(Protocol):
    """The calls with which an engine's front end reaches all its ranks."""

    async def stage(self, version: str) -> Sequence[str]:
        """The result of `Stage.advance` on each rank."""

    async def pause(self) -> None:
        """Lets running requests finish, makes new ones wait, and empties the caches."""

    async def apply(self, version: str) -> None:
        """Copies the staged version into the model."""

    async def resume(self) -> None:
        """Ends the pause."""


class Follower:
    """`version` is the one that all ranks have loaded, if they agree."""

    def __init__(self, source: Source, engine: Engine, version: str | None) -> None:
        self._source, self._engine = source, engine
        self._served = self._last_good = version
        # The version whose copy has failed, and the cause.
        self._rejected: str | None = None
        self._why_rejected = ""
        self._is_paused = False

    async def start(self, port: int) -> None:
        """Enters the server in the model's list, and follows in the background. Without weights, it first gets some."""
        weights = await in_thread(lambda: self._source.weights)
        self._reporter = await in_thread(lambda: weights.report(f"{socket.gethostname()}:{port}"[-_NAME_BYTES_MAX:]))
        self._reporter.set(self._served)
        while self._served is None:
            await self._advance()
        self._task = asyncio.create_task(self._follow())

    def stop(self) -> None:
        self._task.cancel()
        self._reporter.close()

    async def _follow(self) -> None:
        pause = _RETRY_SECONDS_MIN
        while True:
            try:
                await self._advance()
                pause = _RETRY_SECONDS_MIN
            except Exception as error:
                state = f"keeps version {self._served}" if self._served else "is paused without weights"
                logger.warning("Quarry: this server %s: %s", state, error)
                self._reporter.set(self._served, error=str(error) or repr(error))
                await self._wait_for_change(pause)
                pause = min(2 * pause, _RETRY_SECONDS_MAX)

    async def _advance(self) -> None:
        version = await self._next_version()
        if version is None:
            return
        await self._stage(version)

        began = time.monotonic()
        if not self._is_paused:
            try:
                await self._engine.pause()
            except Exception:
                await self._engine.resume()
                raise
            self._is_paused = True
        drained = time.monotonic()
        self._served = None
        try:
            await self._engine.apply(version)
        except Exception as error:
            self._rejected, self._why_rejected = version, f"version {version} does not load: {error}"
            raise RuntimeError(self._why_rejected) from error
        await self._engine.resume()
        self._is_paused = False

        if version != self._last_good:
            self._rejected, self._why_rejected = None, ""
        self._served = self._last_good = version
        self._reporter.set(version, error=self._why_rejected)
        times = drained - began, time.monotonic() - drained
        logger.info("Quarry: serving version %s. Requests drained for %.2f s, and paused for %.2f s.", version, *times)

    async def _next_version(self) -> str | None:
        """The version to switch to, if there is one within some time."""
        current = await self._watch(None, _WATCH_SECONDS)
        if current in (self._served, self._rejected):
            if self._served is None and self._last_good is not None:
                return self._last_good
            current = await self._watch(current, _WATCH_SECONDS)
        return None if current in (self._served, self._rejected) else current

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
        while set(states := await self._engine.stage(version)) != {STAGED}:
            if failures := set(states) - {FETCHING, STAGED}:
                raise RuntimeError(f"version {version} is not staged: {min(failures)}")
            await asyncio.sleep(min(_POLL_SECONDS_MIN + (time.monotonic() - began) / 20, _POLL_SECONDS_MAX))
