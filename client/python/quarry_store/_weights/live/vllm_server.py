"""The endpoint plug-in that makes a vLLM server follow its model and its adapters. It adds no route."""

import asyncio
from typing import TYPE_CHECKING, Any

from ..._core.calls import in_thread
from .adapters.paths import is_url
from .fetch import Progress
from .follower import Follower
from .source import START_SECONDS, server_name
from .vllm_gate import ASLEEP, DRAINING
from .vllm_settings import APPLY, LOAD_FORMAT, Settings

if TYPE_CHECKING:
    from .adapters.server import Adapters

_POLL_SECONDS = 0.02


class Plugin:
    """vLLM loads it if `VLLM_PLUGINS` lists its name. It does nothing in a server that has no weights from Quarry."""

    name = "quarry"
    required_tasks = None

    def __init__(self) -> None:
        self._client: Any = None
        self._settings: Settings | None = None
        self._modules: list[Any] = []
        self._follower: Follower | None = None
        self._adapters: Adapters | None = None

    def attach_router(self, app: Any) -> None:
        """Takes Quarry's adapters out of `--lora-modules`, before vLLM looks for their folders."""
        args = app.state.args
        modules = getattr(args, "lora_modules", None) or []
        self._modules = [it for it in modules if is_url(it.path)]
        if self._modules:
            args.lora_modules = [it for it in modules if not is_url(it.path)]

    async def init_state(self, engine_client: Any, state: Any, args: Any) -> None:
        if not engine_client:
            return
        config = engine_client.vllm_config
        self._client, self._port = engine_client, args.port
        # Of several API servers, the first one follows for all.
        if config.load_config.load_format == LOAD_FORMAT and config.parallel_config._api_process_rank <= 0:
            self._settings = Settings.of(config.load_config)
        if self._modules:
            from .adapters.server import Adapters

            access = (self._settings.cluster, self._settings.credentials) if self._settings else (None, None)
            self._adapters = Adapters(engine_client, state.openai_serving_models, self._modules, access)
            await in_thread(self._adapters.check)

    async def start(self, state: object) -> None:
        if self._settings is not None:
            await self._start_base(self._settings)
        if self._adapters is not None:
            await self._adapters.start(self._port, self._settings.start_timeout if self._settings else START_SECONDS)

    async def stop(self, state: object) -> None:
        if self._follower is not None:
            self._follower.stop()
        if self._adapters is not None:
            self._adapters.stop()

    async def _start_base(self, settings: Settings) -> None:
        engine, source = _Engine(self._client, resumes=settings.running_requests == "resume"), settings.source()
        loaded = set(await engine.on_workers("quarry_version"))
        if not settings.follow:
            source = source.pinned_to(max(loaded, key=lambda it: int(it.partition("-")[0])))
        # Data-parallel engines choose by themselves.
        version = loaded.pop() if len(loaded) == 1 else None
        if version is not None:
            await self._client.update_weight_version(version)
        if not await in_thread(lambda: source.is_pinned):
            await engine.on_cores("quarry_reload_if_retired")
        self._follower = Follower(source, engine, version)
        await self._follower.start(server_name(self._port), settings.start_timeout)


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
