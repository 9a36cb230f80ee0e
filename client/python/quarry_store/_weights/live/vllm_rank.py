"""One worker's side of live weights in vLLM: it plans the rank's slices, stages them, and copies them into the model.

vLLM can plan only within a reload. An unquantized model is therefore built empty and reloaded. A quantized one starts
from whole tensors, because its post-processing needs real values, and gets its plan with the first update.
"""

import copy
import os
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeAlias

import torch

from ..._core import device
from ..._engines.releases import Engine
from ...errors import ConfigurationError, QuarryError, VersionNotFoundError
from ..handle import HeldVersion, Reporter
from ..slices import Slice, TensorInfo
from .coverage import Coverage
from .fetch import Progress
from .fit import UnfitError, check_scales
from .source import Source, logger, server_name
from .stage import Box, Stage, stream, whole
from .vllm_settings import Settings, has_plugin

VLLM = Engine("vLLM", "vllm", (0, 36), (0, 36), why_not_older="cannot plan which slices of the weights a rank needs")

with VLLM.importing("vllm.v1.engine.core:EngineCore._reset_caches"):
    from vllm.distributed import get_world_group
    from vllm.distributed.weight_transfer.base import ParamMeta
    from vllm.model_executor.layers.fused_moe.oracle.unquantized import UnquantizedMoeBackend
    from vllm.model_executor.model_loader.base_loader import get_bound_model_loader
    from vllm.model_executor.model_loader.reload import check_plannable, finish_reload, plan_loads, start_reload
    from vllm.model_executor.model_loader.reload.direct import (
        direct_reload_enabled,
        loadable_tensors,
        mark_loaded,
        reloads_directly,
    )
    from vllm.model_executor.model_loader.reload.layerwise import get_layerwise_info
    from vllm.model_executor.model_loader.reload.meta import materialize_meta_tensor
    from vllm.v1.worker.worker_base import WorkerBase, WorkerWrapperBase

_Parts: TypeAlias = dict[str, list[tuple[Box, Any]]]
"""For each tensor that the plan covers: its slices, each with the model's memory for it."""

_reporting: list[Source] = []


class Rank:
    """The weights of one worker."""

    def __init__(self, config: Any, model_config: Any) -> None:
        self._settings = Settings.of(config.load_config)
        self._source = self._settings.source()
        _check(config, follows=self._settings.follow and not self._source.is_pinned)
        self._parallel = config.parallel_config
        self._reporter: Reporter | None = None
        self._config = model_config
        self._location = model_config.model
        self._device = torch.device(config.load_config.device or config.device_config.device)
        self._stage = Stage(self._source, self._needs, reuses_memory=True, device=self._device)
        # vLLM's plan, and the tensors for which it holds.
        self._plan: Any = None
        self._planned: dict[str, TensorInfo] = {}
        # The tensors and the slices of the last plan, which hold even if its targets have moved.
        self._sliced: tuple[dict[str, TensorInfo], dict[str, Sequence[Box]]] = {}, {}
        # The names of the model's parameters before their post-processing.
        self._parameters: list[str] = []
        self._first: dict[str, TensorInfo] = {}
        self._zero_points: dict[Any, Any] = {}
        self._starts_empty = model_config.quantization is None and direct_reload_enabled()
        self._applying: str | None = None
        self.version: str | None = None
        """The version that the model has, unless a copy has failed."""

    def load_before_processing(self, model: Any) -> None:
        world, timeout = get_world_group(), self._settings.start_timeout
        self._parameters = [name for name, _ in model.named_parameters(remove_duplicate=False)]
        self._stage.serve(self._config.hf_config, model, world.rank_in_group, world.world_size)
        if self._starts_empty:
            return
        load = partial(self._load_whole, model)
        if any(it.is_meta for it in model.parameters()):
            # Online quantization processes each layer as it arrives, so only a reload can replace a lost version.
            with self._source.hold_current(world.cpu_group, timeout) as held:
                self._starts_empty = not self._source.try_load(world.cpu_group, held, load)
        else:
            self._source.load_current(world.cpu_group, timeout, load)

    def load_after_processing(self, model: Any) -> None:
        if self._starts_empty:
            group, timeout = get_world_group().cpu_group, self._settings.start_timeout
            self._source.load_current(group, timeout, lambda held: self._load(model, held.id, held))
        self._stage.first = self._first
        if self.version is not None and _reports_for_server(self._parallel):
            source = self._source if self._source.is_pinned else self._source.pinned_to(self.version)
            self._reporter = source.report(server_name(f"pid-{os.getpid()}"))
            _reporting.append(source)
            self._reporter.set(self.version)

    def reload(self, model: Any) -> None:
        """Copies the staged version. If a user has asked for the reload, it fetches the loaded one again."""
        if self._config.model != self._location:
            self._config.model = self._location
            raise ConfigurationError("this server loads its weights from Quarry, so it takes no weights_path")
        if self._applying is not None:
            self._load(model, self._applying, None)
            return
        if self.version is None or not self._is_kept():
            raise VersionNotFoundError(
                f"cannot reload version {self.version}, which {self._source.url} no longer keeps: "
                "restart the server, or pause one that follows before the call, which then loads the current version"
            )
        self._fetch(self.version)
        self._load(model, self.version, None)

    def successor(self) -> str | None:
        """The version that the server follows, if the model's own is no longer kept."""
        if self._is_kept():
            return None
        with self._source.weights.wait(timeout=0) as held:
            return held.id

    def stage(self, version: str) -> Progress:
        return self._stage.advance(version)

    def apply(self, worker: Any, version: str, fetches: bool = False) -> None:
        if fetches:
            self._fetch(version)
        else:
            self._stage.take(version)
        self._applying = version
        try:
            worker.reload_weights()
        finally:
            self._applying = None

    def _is_kept(self) -> bool:
        if self.version is None:
            return False
        try:
            self._source.weights.open(self.version).release()
        except VersionNotFoundError:
            return False
        return True

    def _fetch(self, version: str) -> None:
        with self._source.weights.open(version) as held:
            self._stage.fill(held)

    def _needs(self, tensors: dict[str, TensorInfo]) -> dict[str, Sequence[Box]]:
        planned, boxes = self._sliced
        return {name: boxes[name] if planned.get(name) == info else [whole(info)] for name, info in tensors.items()}

    def _load_whole(self, model: Any, held: HeldVersion) -> None:
        tensors = self._stage.admit(held)
        with self._checked_as_first(model, tensors) as reported:
            reported.update(model.load_weights(stream(held, tensors)) or ())
        self._zero_points = {it: it.qzeros for it in model.modules() if "qzeros" in it._parameters}
        self._record(held.id)

    @contextmanager
    def _checked_as_first(self, model: Any, tensors: dict[str, TensorInfo]) -> Iterator[set[str]]:
        """Surrounds a load, which adds the parameters that the model reports. Later versions have the same names."""
        reported: set[str] = set()
        if self._stage.first is not None:
            yield reported
            return
        if self._config.quantization is not None:
            check_scales(self._config.hf_config, tensors)
        with Coverage(model, self._parameters, tensors, _quantizes_online) as coverage:
            try:
                yield reported
            except (KeyError, ValueError) as error:
                if isinstance(error, QuarryError):
                    raise
                # vLLM's message lists all parameters of the model.
                cause = textwrap.shorten(str(error), 200)
                raise UnfitError(f"{cause} Publish the whole model, with the names of its checkpoint") from error
            coverage.check(reported, _replay)
        self._first = tensors

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _load(self, model: Any, version: str, unstaged: HeldVersion | None) -> None:
        tensors = self._stage.admit(unstaged) if unstaged else self._stage.tensors
        self.version = None
        self._restore_zero_points(model)
        start_reload(model)
        _forget_packing_kernels(model)
        with self._checked_as_first(model, tensors) as reported:
            # Planning also writes the constants of a loader, such as a bias of zero that checkpoints omit.
            if tensors != self._planned or self._stage.first is None:
                self._plan, self._planned = None, {}
                self._plan, self._planned = _plan(model, tensors), tensors
                self._sliced = tensors, _boxes(self._plan, tensors)
            reported.update(self._fill(model, tensors, unstaged))
        try:
            finish_reload(model, self._config, self._device)
        finally:
            if self._plan is not None and _has_moved(model, self._plan):
                self._plan, self._planned = None, {}
        self._record(version)

    def _restore_zero_points(self, model: Any) -> None:
        """Symmetric GPTQ deletes these after loading them, and a direct reload would then refuse its checkpoint."""
        if reloads_directly(model):
            for module, parameter in self._zero_points.items():
                if not hasattr(module, "qzeros"):
                    module.register_parameter("qzeros", parameter)

    def _fill(self, model: Any, tensors: dict[str, TensorInfo], unstaged: HeldVersion | None) -> Iterable[str]:
        """Returns the parameters that the model's own loader reports."""
        planned = {name: it for name in tensors if self._plan and (it := self._plan.get_dest(name)) is not None}
        unplanned = [name for name in tensors if name not in planned]
        if unstaged:
            _read(unstaged, planned)
            rest: Iterable[tuple[str, Any]] = stream(unstaged, unplanned)
        else:
            device.copy(
                (target, self._staged(name, box).reshape(target.shape))
                for name, parts in planned.items()
                for box, target in parts
            )
            # A loader may keep a tensor, and the next fetch would overwrite the stage's.
            rest = ((name, self._staged(name, whole(tensors[name])).clone()) for name in unplanned)

        loaded = {f"{it.module}.{it.tensor}".lstrip(".") for name in planned for it in self._plan.entries[name].writes}
        for name in loaded:
            mark_loaded(model, name)
        return (model.load_weights(rest) or ()) if unplanned else ()

    def _staged(self, name: str, box: Box) -> Any:
        slices = self._stage.slices
        if (name, box) in slices:
            return slices[name, box]
        # The plan is newer than the fetch.
        return slices[name, whole(self._stage.tensors[name])][tuple(slice(*ends) for ends in box)]

    def _record(self, version: str) -> None:
        self.version = version
        logger.info("Quarry loaded version %s of %s.", version, self._source.url)


@contextmanager
def tied_as_configured(config: Any) -> Iterator[None]:
    """Surrounds the creation of a model. vLLM has untied its head if the folder's files have one, which are not loaded.

    The model keeps a tied copy of the configuration. The engine's own stays equal in all its processes.
    """
    if not config.word_embeddings_untied_by_checkpoint:
        yield
        return
    untied = config.hf_config, config.hf_text_config
    config.hf_config, config.hf_text_config = copy.deepcopy(untied)
    config.hf_config.tie_word_embeddings = config.hf_text_config.tie_word_embeddings = True
    config.word_embeddings_untied_by_checkpoint = False
    try:
        yield
    finally:
        config.hf_config, config.hf_text_config = untied
        config.word_embeddings_untied_by_checkpoint = True


def _read(version: HeldVersion, planned: _Parts) -> None:
    """Reads straight into the model. Only a running server needs the stage, because it must survive a failed read."""
    began, targets, reshaped = time.monotonic(), dict[str, list[Slice]](), []
    for name, parts in planned.items():
        for box, target in parts:
            shaped = target.reshape([end - start for start, end in box])
            targets.setdefault(name, []).append(Slice(shaped, [start for start, _ in box], version.tensors[name].shape))
            # If no view has the slice's shape, `reshape` makes a copy.
            if shaped.data_ptr() != target.data_ptr():
                reshaped.append((target, shaped))
    version.read_into(targets)
    for target, shaped in reshaped:
        target.copy_(shaped.reshape(target.shape))
    mib = sum(it.tensor.nbytes for parts in targets.values() for it in parts) / 2**20
    logger.info("Quarry read %.1f MiB of version %s in %.2f s.", mib, version.id, time.monotonic() - began)


def _plan(model: Any, tensors: dict[str, TensorInfo]) -> Any:
    try:
        check_plannable(model)
        return plan_loads(model, [ParamMeta(name, *info) for name, info in tensors.items()])
    except RuntimeError as error:
        logger.info("Quarry: every rank reads whole tensors, because vLLM cannot plan its slices: %s", error)
        return None


def _boxes(plan: Any, tensors: dict[str, TensorInfo]) -> dict[str, Sequence[Box]]:
    direct = {name: plan.get_dest(name) if plan else None for name in tensors}
    return {
        name: [whole(tensors[name])] if parts is None else list(dict.fromkeys(box for box, _ in parts))
        for name, parts in direct.items()
    }


def _has_moved(model: Any, plan: Any) -> bool:
    """Some kernels repack a weight into new memory. The plan would then write to memory that the model has left."""
    memory = {tensor.untyped_storage().data_ptr() for _, tensor in loadable_tensors(model)}
    return any(it.untyped_storage().data_ptr() not in memory for parts in plan.dests.values() for _, it in parts)


def _quantizes_online(module: Any) -> bool:
    return bool(getattr(module.quant_method, "uses_meta_device", False))


def _replay(module: Any, name: str) -> tuple[Any, Callable[[], None]]:
    """vLLM keeps the loads of a layer without memory until they fill it, which they never do if it has padding."""
    parameter = getattr(module, name)
    with torch.device(get_layerwise_info(module).restore_device):
        stand_in = materialize_meta_tensor(parameter)

    def load() -> None:
        for loaded, call in get_layerwise_info(module).loaded_weights:
            if loaded == name:
                parameter.weight_loader.__wrapped__(stand_in, *call.args[1:], **call.kwargs)

    return stand_in, load


def _forget_packing_kernels(model: Any) -> None:
    """These backends pack unquantized experts only when their kernel is built, and would misread reloaded ones."""
    packing = UnquantizedMoeBackend.CPU, UnquantizedMoeBackend.XPU
    for module in model.modules():
        method = getattr(module, "quant_method", None)
        if method is not None and getattr(method, "unquantized_backend", None) in packing:
            method.moe_kernel = None


def _reports_for_server(parallel: Any) -> bool:
    """Without the plug-in in the front end, the server's first worker enters it in the model's list."""
    is_first_engine = not (
        parallel.data_parallel_rank_local if parallel.local_engines_only else parallel.data_parallel_index
    )
    return not has_plugin() and is_first_engine and get_world_group().rank_in_group % parallel.world_size == 0


def _check(config: Any, *, follows: bool) -> None:
    if follows and not has_plugin():
        raise ConfigurationError(
            "vLLM starts the plug-in that follows new weights only if VLLM_PLUGINS lists quarry: set that variable, "
            'or add "follow": false to --model-loader-extra-config'
        )
    parallel, remedy = config.parallel_config, 'or add "follow": false to --model-loader-extra-config'
    if follows and parallel.enable_eplb:
        raise ConfigurationError(
            f"an update would write to the places from which EPLB has moved the experts: remove --enable-eplb, {remedy}"
        )
    has_other_servers = parallel.data_parallel_external_lb or parallel.data_parallel_hybrid_lb
    if follows and has_other_servers and parallel.data_parallel_size > 1 and config.model_config.is_moe:
        raise ConfigurationError(
            "data-parallel servers that share experts would switch separately, and mix versions: "
            f"put all their engines behind one server, without an external or hybrid load balancer, {remedy}"
        )
    speculation = config.speculative_config
    has_draft = speculation is not None and speculation.draft_model_config not in (None, config.model_config)
    if has_draft and (speculation.draft_load_config or config.load_config).load_format == "quarry":
        raise ConfigurationError('a draft model needs its own loader: set "draft_load_config" in --speculative-config')


def _rank_of(worker: Any) -> Rank:
    rank: Rank = get_bound_model_loader(worker.get_model()).rank
    return rank


def _shut_down(wrapper: Any, original: Callable[[Any], None] = WorkerWrapperBase.shutdown) -> None:
    """A forked worker runs no handlers at its exit."""
    while _reporting:
        _reporting.pop().close()
    original(wrapper)


WorkerWrapperBase.shutdown = _shut_down
# The front end calls these by their names. Only a worker that loads from Quarry imports this file.
WorkerBase.quarry_version = lambda worker: _rank_of(worker).version
WorkerBase.quarry_stage = lambda worker, version: _rank_of(worker).stage(version)
WorkerBase.quarry_successor = lambda worker: _rank_of(worker).successor()
WorkerBase.quarry_apply = lambda worker, *arguments: _rank_of(worker).apply(worker, *arguments)
