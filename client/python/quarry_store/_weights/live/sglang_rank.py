"""One scheduler's side of live weights in SGLang. SGLang plans no slices, so each rank reads whole tensors."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from ...errors import ConfigurationError
from ..handle import HeldVersion
from ..slices import TensorInfo
from .fit import UnfitError, check_scales
from .source import START_SECONDS, Source, logger
from .stage import Stage, stream, whole_tensors

if TYPE_CHECKING:
    from .coverage import Coverage

HANDLER = "quarry"
ASLEEP, BUSY = "asleep", "busy"


class Rank:
    """The weights of this process's model."""

    current: "Rank | None" = None
    """Set in a process whose model comes from Quarry."""

    def __init__(self, source: Source) -> None:
        self._source = source
        # SGLang's loaders may keep the tensors that they are given.
        self._stage = Stage(source, whole_tensors, reuses_memory=False)
        self._config: Any = None
        self._first_weights: object = None
        # The parameters that SGLang has loaded by a loader of their own, until their post-processing.
        self._with_loaders: list[str] = []
        self._coverage: Coverage | None = None
        self.version: str | None = None
        """The version that the model has, unless a copy has failed or another update has followed."""

    def start(self, config: Any) -> Iterator[tuple[str, Any]]:
        """The tensors of the current version, in place of those in the model's folder.

        Usually `load` gets them, and takes over. With another load format, the first update does the checks.
        """

        def tensors() -> Iterator[tuple[str, Any]]:
            with self._source.hold_current(_world().cpu_group, START_SECONDS) as held:
                yield from stream(held, held.tensors)

        self._config, weights = config, tensors()
        self._first_weights = weights
        return weights

    def load(self, model: Any, weights: object, load: Callable[[object], object]) -> None:
        """Surrounds SGLang's load of a new model."""

        def load_checked(held: HeldVersion) -> None:
            self._stage.first = None
            tensors = self._stage.admit(held)
            with self._cover(model, tensors) as coverage:
                load(stream(held, tensors))
                coverage.check()
            self._with_loaders = [it for it in coverage.required if _has_loader(model, it)]
            self._stage.first = tensors
            self._record(held.id)

        if weights is self._first_weights:
            self._stage.serve(self._config, model, _world().rank_in_group, _world().world_size)
            self._source.load_current(_world().cpu_group, START_SECONDS, load_checked)
        else:
            load(weights)

    def check_processed(self, model: Any) -> None:
        """Follows SGLang's post-processing. Some quantizations replace the parameters by ones that cannot load."""
        from sglang.srt.layers.quantization.base_config import QuantizeMethodBase

        names, self._with_loaders = self._with_loaders, []
        for name in names:
            path, _, kind = name.rpartition(".")
            module = model.get_submodule(path)
            method = getattr(module, "quant_method", None)
            restore = getattr(type(method), "restore_weights_before_loading", None)
            is_final = restore is QuantizeMethodBase.restore_weights_before_loading
            if is_final and getattr(module, kind, None) is not None and not _has_loader(model, name):
                raise ConfigurationError(
                    f"SGLang cannot update {name} once {type(method).__name__} has processed it: "
                    "serve the model without this quantization or with vLLM, or unset QUARRY_WEIGHTS"
                )

    def answer(self, scheduler: Any, method: str, version: str) -> object:
        """Runs one call of the front end."""
        calls: dict[str, Callable[[], object]] = {
            "quarry_version": lambda: self.version,
            "quarry_stage": lambda: self._advance(scheduler, version),
            "quarry_sleeps": lambda: _sleeps(scheduler),
            "quarry_flush": lambda: _flush(scheduler),
            "quarry_apply": lambda: self._apply(scheduler, version),
        }
        return calls[method]() or ""

    def receive(self, context: Any, payload: dict[str, str]) -> list[tuple[str, Any]]:
        """SGLang's handler of a weight update."""
        self._stage.take(payload["version"])
        if self._stage.first is None:
            self._coverage = self._cover(dict(context.runners)["target"].model, self._stage.tensors)
        slices, self._stage.slices = self._stage.slices, {}
        return [(name, tensor) for (name, _), tensor in slices.items()]

    def _advance(self, scheduler: Any, version: str) -> object:
        if self._stage.first is None:
            self._config = scheduler.model_config.hf_config
            self._stage.serve(self._config, _model(scheduler), _world().rank_in_group, _world().world_size)
        return self._stage.advance(version)

    def _apply(self, scheduler: Any, version: str) -> str:
        """Returns why it has failed, if it has."""
        from sglang.srt.managers import io_struct

        self.version, updater = None, scheduler.weight_updater
        begun = updater.begin_weight_update(io_struct.BeginWeightUpdateReqInput(selector="target"))
        if not begun.success:
            return str(begun.message)
        update = io_struct.PluginWeightUpdateReqInput(
            handler=HANDLER, payload={"version": version}, weight_version=version, selector="target"
        )
        try:
            replies = [updater.plugin_weight_update(update)]
            # The other ranks wait for this one at the end of the update.
            failures = self._check_first() if replies[0].success else []
            replies.append(updater.end_weight_update(io_struct.EndWeightUpdateReqInput()))
        finally:
            # After an exception, SGLang would leave the session open, and refuse every other version.
            updater._session = None
        if failures := failures or [reply.message for reply in replies if not reply.success]:
            return str(failures[0])
        self._record(version)
        return ""

    def _cover(self, model: Any, tensors: dict[str, TensorInfo]) -> "Coverage":
        from .coverage import Coverage

        is_quantized = bool(getattr(self._config, "quantization_config", None))
        if is_quantized:
            check_scales(self._config, tensors)
        parameters = [name for name, _ in model.named_parameters(remove_duplicate=False)]
        return Coverage(model, parameters, tensors, computes_scales=lambda _: not is_quantized)

    def _check_first(self) -> list[str]:
        coverage, self._coverage = self._coverage, None
        if coverage is not None:
            try:
                coverage.check()
            except UnfitError as error:
                return [str(error)]
            self._stage.first = self._stage.tensors
        return []

    def _record(self, version: str) -> None:
        self.version = version
        logger.info("Quarry loaded version %s of %s.", version, self._source.url)


def _world() -> Any:
    from sglang.srt.runtime_context import get_parallel

    return get_parallel().world_group


def _model(scheduler: Any) -> Any:
    return scheduler.tp_worker.model_runner.model


def _has_loader(model: Any, name: str) -> bool:
    path, _, kind = name.rpartition(".")
    return hasattr(getattr(model.get_submodule(path), kind, None), "weight_loader")


def _sleeps(scheduler: Any) -> bool:
    """Whether a user has released the engine's memory, or is in an update of their own."""
    updater = scheduler.weight_updater
    return bool(updater.offload_tags) or updater._session is not None


def _flush(scheduler: Any) -> str | None:
    if _sleeps(scheduler):
        return ASLEEP
    return None if scheduler.flush_cache(empty_cache=False) else BUSY
