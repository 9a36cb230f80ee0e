"""Connects live weights to SGLang: its loader, its schedulers' calls, and the lifespan of its HTTP server."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from ..._engines.releases import Engine
from ...errors import ConfigurationError
from .fetch import Progress
from .follower import Follower
from .sglang_rank import ASLEEP, HANDLER, Rank
from .source import Source, logger, server_name

SGLANG = Engine("SGLang", "sglang", (1, 0, 1), (1, 0, 1), why_not_older="take no weight updates from a plug-in")

_LOAD = "sglang.srt.model_loader.loader:DefaultModelLoader._get_all_weights"
_FILL = "sglang.srt.model_loader.loader:DefaultModelLoader.load_weights_only"
_PROCESS = "sglang.srt.model_loader.loader:DefaultModelLoader.postprocess_weights"
_HANDLERS = "sglang.srt.platforms.interface:SRTPlatform.get_weight_update_handlers"
_CALL = "sglang.srt.managers.scheduler:Scheduler.handle_rpc_request"
_FRONT_END = "sglang.srt.managers.tokenizer_manager:TokenizerManager.__init__"
_POLL_SECONDS = 0.02
_FLUSH_SECONDS_MAX = 60.0

with SGLANG.importing(_LOAD, _FILL, _PROCESS, _HANDLERS, _CALL, _FRONT_END):
    from sglang.srt.distributed.communication_op import control_request_all_gather_object
    from sglang.srt.managers.io_struct import RpcReqInput, RpcReqOutput, UpdateWeightVersionReqInput
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType
    from sglang.srt.runtime_context import get_exec, get_parallel, get_serving


def install(url: str) -> None:
    source = Source(url)
    rank = Rank.current = Rank(source)

    def load(original: Callable[..., Any], loader: Any, model_config: Any, model: Any) -> Any:
        return (
            original(loader, model_config, model) if model_config.is_draft_model else rank.start(model_config.hf_config)
        )

    def fill(original: Callable[..., Any], model: Any, weights: Any, *arguments: Any, **options: Any) -> None:
        rank.load(model, weights, lambda tensors: original(model, tensors, *arguments, **options))

    def process(original: Callable[..., Any], model: Any, *arguments: Any, **options: Any) -> None:
        original(model, *arguments, **options)
        rank.check_processed(model)

    def call(original: Callable[..., Any], scheduler: Any, request: Any) -> Any:
        if not request.method.startswith("quarry_"):
            return original(scheduler, request)
        answer, failure = None, None
        try:
            answer = rank.answer(scheduler, request.method, request.parameters["version"])
        except Exception as error:
            # It would end the scheduler.
            logger.exception("Quarry: the call %s has failed.", request.method)
            failure = str(error) or repr(error)
        answers, failures = zip(*control_request_all_gather_object((answer, failure)), strict=True)
        failure = next(filter(None, failures), None)
        return RpcReqOutput(success=failure is None, message=failure or json.dumps(answers))

    def start_front_end(original: Callable[..., Any], manager: Any, *arguments: Any, **options: Any) -> None:
        original(manager, *arguments, **options)
        _follow_while_serving(source, manager)

    def handlers(original: Callable[..., Any], *arguments: Any) -> Any:
        return {**original(*arguments), HANDLER: rank.receive}

    hooks: dict[str, Callable[..., Any]] = {_LOAD: load, _FILL: fill, _PROCESS: process, _CALL: call}
    for target, hook in (hooks | {_FRONT_END: start_front_end, _HANDLERS: handlers}).items():
        HookRegistry.register(target.replace(":", "."), hook, HookType.AROUND)


def _follow_while_serving(source: Source, manager: Any) -> None:
    from sglang.srt.entrypoints.http_server import app

    if get_serving().tokenizer_worker_num > 1 or get_parallel().pp_size > 1:
        raise ConfigurationError("with QUARRY_WEIGHTS, SGLang needs one tokenizer worker and one pipeline stage")
    if get_exec().features.enable_memory_saver and not get_exec().features.enable_weights_cpu_backup:
        raise ConfigurationError(
            "with QUARRY_WEIGHTS, released weights must come back as they were: add --enable-weights-cpu-backup, "
            "or remove --enable-memory-saver"
        )
    if get_exec().moe.enable_eplb or get_exec().moe.elastic_ep_backend:
        raise ConfigurationError(
            "with QUARRY_WEIGHTS, experts must stay in their places: remove --enable-eplb and --elastic-ep-backend"
        )
    serve = app.router.lifespan_context

    @asynccontextmanager
    async def lifespan(app: Any) -> AsyncIterator[None]:
        engine = _Engine(manager)
        loaded = set(await engine.on_ranks("quarry_version"))
        # Data-parallel replicas choose by themselves, and some load formats bypass the hook.
        version = (loaded.pop() or None) if len(loaded) == 1 else None
        if version is not None:
            await manager.update_weight_version(UpdateWeightVersionReqInput(new_version=version))
        follower = Follower(source, engine, version)
        await follower.start(server_name(get_serving().port))
        try:
            async with serve(app):
                yield
        finally:
            follower.stop()

    app.router.lifespan_context = lifespan


class _Engine:
    """All schedulers behind one front end. Each request holds SGLang's update lock as a reader."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        # SGLang releases its memory without the update lock, so such a call waits for this one.
        self._memory = asyncio.Lock()
        self._locks = AsyncExitStack()
        release = manager.release_memory_occupation

        async def release_between_switches(*arguments: Any, **options: Any) -> Any:
            async with self._memory:
                return await release(*arguments, **options)

        manager.release_memory_occupation = release_between_switches

    async def stage(self, version: str) -> list[Progress]:
        return await self.on_ranks("quarry_stage", version)

    async def pause(self) -> bool:
        # The requests of a paused or sleeping engine would never finish.
        if self._manager.is_pause or any(await self.on_ranks("quarry_sleeps")):
            return False
        await self._locks.enter_async_context(self._manager.model_update_lock.writer_lock)
        await self._locks.enter_async_context(self._memory)
        # A scheduler refuses while it still stores pages, or runs a request whose client has left.
        deadline = time.monotonic() + _FLUSH_SECONDS_MAX
        while not self._manager.is_pause and ASLEEP not in (refusals := await self.on_ranks("quarry_flush")):
            if not any(refusals):
                return True
            if time.monotonic() > deadline:
                raise RuntimeError(f"SGLang has not become idle within {_FLUSH_SECONDS_MAX:.0f} s")
            await asyncio.sleep(_POLL_SECONDS)
        return False

    async def apply(self, version: str) -> None:
        if failure := max(await self.on_ranks("quarry_apply", version)):
            raise RuntimeError(failure)
        await self._manager.update_weight_version(UpdateWeightVersionReqInput(new_version=version))

    async def resume(self) -> None:
        await self._locks.aclose()

    async def on_ranks(self, method: str, version: str = "") -> list[Any]:
        self._manager.auto_create_handle_loop()
        replies = await self._manager.rpc_communicator(RpcReqInput(method=method, parameters={"version": version}))
        if failures := [reply.message for reply in replies if not reply.success]:
            raise RuntimeError(failures[0])
        return [answer for reply in replies for answer in json.loads(reply.message)]
