"""The endpoint plug-in that makes a vLLM server follow its model. It adds no route."""

import asyncio
from typing import Any

from .follower import Follower
from .stage import Progress
from .vllm_gate import ASLEEP, DRAINING
from .vllm_settings import APPLY, LOAD_FORMAT, Settings

_POLL_SECONDS = 0.02


class Plugin:
    """vLLM loads it if `VLLM_PLUGINS` lists its name. It does nothing in a server with another loader."""

    name = "quarry"
    required_tasks = None

    def __init__(self) -> None:
        self._client: Any = None
        self._follower: Follower | None = None

    def attach_router(self, app: object) -> None:
        pass

    async def init_state(self, engine_client: Any, state: object, args: Any) -> None:
        config = engine_client and engine_client.vllm_config
        # Of several API servers, the first one follows for all.
        if config and config.load_config.load_format == LOAD_FORMAT and config.parallel_config._api_process_rank <= 0:
            self._client, self._port = engine_client, args.port

    async def start(self, state: object) -> None:
        if self._client is None:
            return
        settings = Settings.of(self._client.vllm_config.load_config)
        engine = _Engine(self._client, resumes=settings.running_requests == "resume")
        loaded = set(await engine.on_workers("quarry_version"))
        # Data-parallel engines choose by themselves.
        version = loaded.pop() if len(loaded) == 1 else None
        if version is not None:
            await self._client.update_weight_version(version)
        if settings.follow:
            await engine.on_cores("quarry_reload_if_retired")
            self._follower = Follower(settings.source(), engine, version)
            await self._follower.start(self._port, settings.start_timeout)

    async def stop(self, state: object) -> None:
        if self._follower is not None:
            self._follower.stop()


class _Engine:
    """All engines behind one front end. With `resumes`, running requests go on with the new weights."""

    def __init__(self, client: Any, *, resumes: bool) -> None:
        self._client, self._resumes = client, resumes

    async def stage(self, version: str) -> list[Progress]:
        return await self.on_workers("quarry_stage", version)

    async def pause(self) -> bool:
        while True:
            gates = await self.on_cores("quarry_close_gate", not self._resumes)
            if ASLEEP in gates:
                return False
            if DRAINING not in gates:
                await self.on_cores("quarry_pause", "keep" if self._resumes else "wait")
                return True
            await asyncio.sleep(_POLL_SECONDS)

    async def apply(self, version: str) -> None:
        await self.on_workers(APPLY, version)
        await self._client.update_weight_version(version)

    async def resume(self) -> None:
        await self.on_cores("quarry_open_gate")

    async def on_workers(self, method: str, *arguments: object) -> list[Any]:
        by_engine = await self.on_cores("collective_rpc", method, None, arguments, None)
        return [result for results in by_engine for result in results]

    async def on_cores(self, method: str, *arguments: object) -> list[Any]:
        return list(await self._client.engine_core.call_utility_all_async(method, *arguments))
