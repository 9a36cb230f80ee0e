"""The front end's side of adapters: which version a name gives to new requests, and when an old one is freed.

A request takes its adapter from vLLM's table once, and may reach the engine much later or several times, as a beam
search does. A version therefore stays loaded while anything in the front end refers to it.
"""

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Sequence
from functools import wraps
from typing import Any

from ....errors import ConfigurationError
from ..fetch import Progress
from ..fit import UnfitError
from ..source import Source, logger, server_name
from .fit import unused_error
from .follower import AdapterFollower
from .hooks import LoRARequest, RequestState, create_error_response
from .paths import path_of, version_at

_SWEEP_SECONDS = 0.5


class _Version(LoRARequest, weakref=True):  # type: ignore[call-arg]
    """One load of a version."""


class Adapters:
    """The adapters that one server follows. `modules` are their entries of `--lora-modules`.

    `models` is vLLM's `OpenAIServingModels`. `access` has the cluster file and the credentials, or None for each.
    """

    def __init__(self, client: Any, models: Any, modules: Sequence[Any], access: Sequence[str | None]) -> None:
        _check_names(models, [it.name for it in modules])
        self._client, self._models = client, models
        self._slots = [_Slots(self, it, Source(it.path, *access)) for it in modules]
        self._followers: list[AdapterFollower] = []
        self._loads: dict[int, Callable[[], object]] = {}
        """A weak reference to each number that the workers may hold."""
        self._sweeper: asyncio.Task[None] | None = None

    def check(self) -> None:
        """Refuses a server that cannot follow. It connects to the cluster."""
        check_config(self._client.vllm_config, [it.source.weights.is_pinned for it in self._slots])

    async def start(self, port: int, timeout: float) -> None:
        """Returns once each adapter has a version."""
        _name_versions_in_answers(self._models)
        _protect(self._models, {it.module.name for it in self._slots})
        self._sweeper = asyncio.create_task(self._sweep())
        models, starts = [it.source.model for it in self._slots], []
        for slots in self._slots:
            self._followers.append(follower := AdapterFollower(slots.source, slots))
            # A model's list counts each name once.
            is_repeated = models.count(slots.source.model) > 1
            starts.append(follower.start(server_name(f"{port}/{slots.module.name}" if is_repeated else port), timeout))
        await asyncio.gather(*starts)

    def stop(self) -> None:
        if self._sweeper is not None:
            self._sweeper.cancel()
        for follower in self._followers:
            follower.stop()

    async def on_cores(self, method: str, *arguments: object) -> list[Any]:
        return list(await self._client.engine_core.call_utility_all_async(method, *arguments))

    async def offer(self, module: Any, version: str) -> bool:
        number, is_3d = self._models.lora_id_counter.inc(1), module.is_3d_lora_weight
        lora = _Version(module.name, number, path_of(version), is_3d_lora_weight=is_3d)
        # Unless the table takes it below, the next sweep frees it.
        self._loads[number] = weakref.ref(lora)
        try:
            engines = await self.on_cores("quarry_load_adapter", module.name, version, number, is_3d)
            if None in engines:
                return False
            _check_outcomes(version, [outcome for workers in engines for outcome in workers])
            if module.base_model_name and self._models.is_base_model(module.base_model_name):
                lora.base_model_name = module.base_model_name
            self._models.lora_requests[module.name] = lora
            return True
        finally:
            # A traceback would keep it.
            del lora

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(_SWEEP_SECONDS)
            for number in [number for number, load in self._loads.items() if load() is None]:
                try:
                    if all(await self.on_cores("quarry_free_adapter", number)):
                        del self._loads[number]
                        logger.debug("Quarry freed the adapter with the number %d.", number)
                except Exception as error:
                    del self._loads[number]
                    logger.warning("Quarry cannot free the adapter with the number %d: %s", number, error)


class _Slots:
    """One adapter in all engines behind the front end."""

    def __init__(self, adapters: Adapters, module: Any, source: Source) -> None:
        self._adapters, self.module, self.source = adapters, module, source
        self._location = [source.url, *source.access]

    async def stage(self, version: str) -> list[Progress]:
        engines = await self._adapters.on_cores("quarry_stage_adapter", self.module.name, self._location, version)
        return [progress for workers in engines for progress in workers]

    async def offer(self, version: str) -> bool:
        return await self._adapters.offer(self.module, version)


def check_config(config: Any, are_pinned: Sequence[bool]) -> None:
    """`config` is a `VllmConfig`. `are_pinned` has an item for each adapter from Quarry."""
    parallel, slots = config.parallel_config, sum(1 if it else 2 for it in are_pinned)
    if config.lora_config is None:
        raise ConfigurationError(f"adapters from Quarry need LoRA: add --enable-lora --max-loras {slots}")
    if config.lora_config.max_loras < slots:
        raise ConfigurationError(
            "new requests would wait for those of an old version, because an adapter that follows needs two slots: "
            f"set --max-loras to {slots} or more, but it is {config.lora_config.max_loras}"
        )
    if parallel._api_process_count > 1:
        raise ConfigurationError(
            f"each of the {parallel._api_process_count} API servers would number an adapter's versions by itself: "
            "add --api-server-count 1, or start separate servers"
        )
    if parallel.data_parallel_size > 1 and config.model_config.is_moe:
        raise ConfigurationError(
            "vLLM cannot replace an adapter in data-parallel engines that share experts: "
            "start separate servers instead of --data-parallel-size, or publish the merged model"
        )


def _check_names(models: Any, names: list[str]) -> None:
    for name in names:
        if not name or names.count(name) > 1 or name in models.lora_requests or models.is_base_model(name):
            raise ConfigurationError(f"the name {name!r} is empty or in use: give each of --lora-modules its own")


def _check_outcomes(version: str, outcomes: list[Any]) -> None:
    if unfit := [it["failure"] for it in outcomes if it["is_unfit"]]:
        raise UnfitError(min(unfit))
    if failures := [it["failure"] for it in outcomes if it["failure"]]:
        raise RuntimeError(f"version {version} has failed to load, and is tried again: {min(failures)}")
    if unused := set.intersection(*(set(it["unused"]) for it in outcomes)):
        raise unused_error(unused)


def _name_versions_in_answers(models: Any) -> None:
    model_name = models.model_name

    def name_with_version(lora_request: Any = None) -> str:
        version = lora_request and version_at(lora_request.lora_path)
        return f"{model_name(lora_request)}@{version}" if version else str(model_name(lora_request))

    models.model_name = name_with_version


def _protect(models: Any, names: set[str]) -> None:
    """A load in place would put other weights behind a version's number, and so behind its KV keys."""

    def refusing(change: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def check_and_change(request: Any, *arguments: Any, **options: Any) -> Any:
            if request.lora_name in names:
                return create_error_response(
                    f"The adapter {request.lora_name!r} follows Quarry. Publish a version to change it."
                )
            return await change(request, *arguments, **options)

        return check_and_change

    models.load_lora_adapter = refusing(models.load_lora_adapter)
    models.unload_lora_adapter = refusing(models.unload_lora_adapter)


_track_base = RequestState.track_weight_version


@wraps(_track_base)
def _track_weight_version(state: Any, weight_version: str) -> None:
    """vLLM has one version for the whole engine, which is that of the base model."""
    lora = state.lora_request
    _track_base(state, (lora and version_at(lora.lora_path)) or weight_version)


RequestState.track_weight_version = _track_weight_version
