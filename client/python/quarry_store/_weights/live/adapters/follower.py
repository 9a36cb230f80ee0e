"""Moves an adapter to each new version: all ranks load it beside the old one, and then new requests get it.

Nothing pauses, and a failed load leaves the old version as it was.
"""

import asyncio
import time
from typing import Protocol

from ..fit import UnfitError
from ..follower import BaseFollower, Stages
from ..source import Source, logger

_ASLEEP_POLL_SECONDS = 0.25


class Slots(Stages, Protocol):
    """The calls with which a front end reaches one adapter on all its ranks."""

    async def offer(self, version: str) -> bool:
        """Loads the staged version, and gives it to new requests. Returns false if the engine sleeps."""


class AdapterFollower(BaseFollower[Slots]):
    def __init__(self, source: Source, slots: Slots) -> None:
        super().__init__(source, slots, None)

    async def _switch(self, version: str) -> None:
        try:
            await self._stage(version)
            began = time.monotonic()
            is_offered = await self._engine.offer(version)
        except UnfitError as error:
            self._warn(self._state.record(version, error, is_unfit=True))
            return
        if not is_offered:
            # By the time that the engine wakes up, another version may be current.
            await asyncio.sleep(_ASLEEP_POLL_SECONDS)
            return
        self._state.serve(version)
        self._report()
        seconds = time.monotonic() - began
        logger.info("Quarry: serving version %s of %s. It loaded in %.2f s.", version, self._source.url, seconds)
