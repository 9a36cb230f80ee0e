"""Moves one server to each new version: all ranks stage it, and only then the server pauses and copies.

A server that cannot stage a version keeps serving its own, and tries again. One whose copy fails has no usable weights.
It stays paused, and goes back to the version that it had, or on to a newer one.
"""

import asyncio
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from ..._core.calls import in_thread, run
from ...errors import DeadlineError
from .source import Source, logger
from .stage import Progress

_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 0.01, 0.25
_RETRY_SECONDS_MIN, _RETRY_SECONDS_MAX = 0.5, 10.0
_WATCH_SECONDS = 30.0
_NAME_BYTES_MAX = 100


class Engine(Protocol):
    """The calls with which an engine's front end reaches all its ranks."""

    async def stage(self, version: str) -> Sequence[Progress]:
        """The result of `Stage.advance` on each rank."""

    async def pause(self) -> None:
        """Lets running requests finish, makes new ones wait, and empties the caches."""

    async def apply(self, version: str) -> None:
        """Copies the staged version into the model."""

    async def resume(self) -> None:
        """Ends the pause."""


@dataclass
class _State:
    loaded: str | None
    """The last version that all ranks have loaded."""
    is_paused: bool = False
    """Whether a copy has begun and not succeeded. The model then has no usable weights."""
    rejected: str | None = None
    """The version whose copy has failed. It is not tried again."""
    why_rejected: str = ""

    @property
    def served(self) -> str | None:
        return None if self.is_paused else self.loaded

    def is_new(self, version: str | None) -> bool:
        return version not in (self.served, self.rejected)

    def serve(self, version: str) -> None:
        # A server that has only gone back still reports why.
        if version != self.loaded:
            self.rejected, self.why_rejected = None, ""
        self.loaded, self.is_paused = version, False


class Follower:
    """`version` is the one that all ranks have loaded, if they agree."""

    def __init__(self, source: Source, engine: Engine, version: str | None) -> None:
        self._source, self._engine = source, engine
        self._state = _State(version)

    async def start(self, port: int) -> None:
        """Enters the server in the model's list, and follows in the background. Without weights, it first gets some."""
        weights = await in_thread(lambda: self._source.weights)
        self._reporter = await in_thread(lambda: weights.report(f"{socket.gethostname()}:{port}"[-_NAME_BYTES_MAX:]))
        self._reporter.set(self._state.served)
        while self._state.served is None:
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
                served = self._state.served
                state = f"keeps version {served}" if served else "is paused without weights"
                logger.warning("Quarry: this server %s: %s", state, error)
                self._reporter.set(served, error=str(error) or repr(error))
                await self._wait_for_change(pause)
                pause = min(2 * pause, _RETRY_SECONDS_MAX)

    async def _advance(self) -> None:
        version = await self._next_version()
        if version is None:
            return
        await self._stage(version)

        state, began = self._state, time.monotonic()
        if not state.is_paused:
            try:
                await self._engine.pause()
            except Exception:
                await self._engine.resume()
                raise
            state.is_paused = True
        drained = time.monotonic()
        try:
            await self._engine.apply(version)
        except Exception as error:
            state.rejected, state.why_rejected = version, f"version {version} does not load: {error}"
            raise RuntimeError(state.why_rejected) from error
        await self._engine.resume()

        state.serve(version)
        self._reporter.set(version, error=state.why_rejected)
        times = drained - began, time.monotonic() - drained
        logger.info("Quarry: serving version %s. Requests drained for %.2f s, and paused for %.2f s.", version, *times)

    async def _next_version(self) -> str | None:
        """The version to switch to, if there is one within some time."""
        current = await self._watch(None, _WATCH_SECONDS)
        if not self._state.is_new(current):
            if self._state.is_paused and self._state.loaded is not None:
                return self._state.loaded
            current = await self._watch(current, _WATCH_SECONDS)
        return current if self._state.is_new(current) else None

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
            if failures := [it["failure"] for it in ranks if it["failure"]]:
                raise RuntimeError(f"version {version} is not staged: {min(failures)}")
            await asyncio.sleep(min(_POLL_SECONDS_MIN + (time.monotonic() - began) / 20, _POLL_SECONDS_MAX))
