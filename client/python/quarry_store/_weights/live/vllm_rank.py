"""One worker's side of live weights in vLLM: it plans the rank's slices, stages them, and copies them into the model.

vLLM can plan only within a reload. An unquantized model is therefore built empty and reloaded. A quantized one starts
from whole tensors, because its post-processing needs real values, and gets its plan with the first update.
"""

import re
import time
from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

import torch

from ..._core import device
from ..._engines.releases import Engine
from ...errors import ConfigurationError
from ..handle import HeldVersion
from ..slices import Slice, TensorInfo
from .fit import check_scales
from .source import logger
from .stage import Box, Progress, Stage, stream, whole, whole_tensors
from .vllm_settings import Settings

VLLM = Engine("vLLM", "vllm", (0, 36), (0, 36), why_not_older="cannot plan which slices of the weights a rank needs")

with VLLM.importing():
    from vllm import envs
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
    from vllm.v1.worker.worker_base import WorkerBase

# Quantization adds further parameters, which a checkpoint need not have.
_WEIGHT_OR_SCALE = re.compile(r"[._](q?weight|weight_packed|(?P<scale>weight_scale(_inv)?|scales))$")

_Parts: TypeAlias = dict[str, list[tuple[Box, Any]]]
"""For each tensor that the plan covers: its slices, each with the model's memory for it."""


class Rank:
    """The weights of one worker."""

    def __init__(self, config: Any, model_config: Any) -> None:
        self._settings = Settings.of(config.load_config)
        _check(config, self._settings)
        self._config = model_config
        self._location = model_config.model
        self._device = torch.device(config.load_config.device or config.device_config.device)
        self._source = self._settings.source()
        self._stage = Stage(self._source, self._needs, reuses_memory=True, device=self._device)
        # vLLM's plan, and the tensors for which it holds.
        self._plan: Any = None
        self._planned: dict[str, TensorInfo] = {}
        # The tensors and the slices of the last plan, which hold even if its targets have moved.
        self._sliced: tuple[dict[str, TensorInfo], dict[str, Sequence[Box]]] = {}, {}
        # The parameters that the first version must fill, until it is loaded.
        self._required: list[str] = []
        self._zero_points: dict[Any, Any] = {}
        self._starts_empty = model_config.quantization is None and direct_reload_enabled()
        self._applying: str | None = None
        self.version: str | None = None
        """The version that the model has, unless a copy has failed."""

    def load_before_processing(self, model: Any) -> None:
        is_quantized = self._config.quantization is not None
        # The scales of the KV cache have defaults.
        names = [name for name, it in model.named_parameters() if it.numel() > 1]
        self._required = [name for name in names if not is_quantized or _is_in_checkpoints(model, name)]
        if not self._starts_empty:
            with self._hold_current() as held:
                if is_quantized:
                    check_scales(self._config.hf_config, held.tensors)
                self._check_loaded(model, model.load_weights(stream(held, held.tensors)))
                self._zero_points = {it: it.qzeros for it in model.modules() if "qzeros" in it._parameters}
                self._record(held.id)

    def load_after_processing(self, model: Any) -> None:
        if self._starts_empty:
            with self._hold_current() as held:
                self._load(model, held.id, held)

    def reload(self, model: Any) -> None:
        """Copies the staged version. If a user has asked for the reload, it fetches the loaded one again."""
        if self._config.model != self._location:
            self._config.model = self._location
            raise ConfigurationError("this server loads its weights from Quarry, so it takes no weights_path")
        if self._applying is not None:
            self._load(model, self._applying, None)
        else:
            with self._source.weights.open(self.version or "") as held:
                self._stage.fill(held)
            self._load(model, held.id, None)

    def stage(self, version: str) -> Progress:
        return self._stage.advance(version)

    def apply(self, worker: Any, version: str) -> None:
        self._stage.take(version)
        self._applying = version
        try:
            worker.reload_weights()
        finally:
            self._applying = None

    def _hold_current(self) -> HeldVersion:
        held = self._source.hold_current(get_world_group().cpu_group, self._settings.start_timeout)
        self._stage.expect(self._config.hf_config, held)
        return held

    def _needs(self, tensors: dict[str, TensorInfo]) -> dict[str, Sequence[Box]]:
        planned, boxes = self._sliced
        return boxes if tensors == planned else whole_tensors(tensors)

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _load(self, model: Any, version: str, unstaged: HeldVersion | None) -> None:
        self.version = None
        self._restore_zero_points(model)
        start_reload(model)
        _forget_packing_kernels(model)
        tensors = unstaged.tensors if unstaged else self._stage.tensors
        if tensors != self._planned:
            self._plan, self._planned = None, {}
            self._plan, self._planned = _plan(model, tensors), tensors
            self._sliced = tensors, _boxes(self._plan, tensors)
        self._check_loaded(model, self._fill(model, tensors, unstaged))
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

    def _fill(self, model: Any, tensors: dict[str, TensorInfo], unstaged: HeldVersion | None) -> set[str] | None:
        """Returns the names of the parameters that it has written, if the model reports them."""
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
        if not unplanned:
            return loaded
        reported = model.load_weights(rest)
        return None if reported is None else loaded.union(reported)

    def _staged(self, name: str, box: Box) -> Any:
        slices = self._stage.slices
        if (name, box) in slices:
            return slices[name, box]
        # The plan is newer than the fetch.
        return slices[name, whole(self._stage.tensors[name])][tuple(slice(*ends) for ends in box)]

    def _check_loaded(self, model: Any, loaded: set[str] | None) -> None:
        """A parameter that the first version lacks would keep any content. Later versions must have the same names."""
        required, self._required = self._required, []
        if loaded is None or not required:
            return
        parameters = dict(model.named_parameters(remove_duplicate=False))
        written = {id(parameters[name]) for name in loaded if name in parameters}
        if missing := [name for name in required if name in parameters and id(parameters[name]) not in written]:
            raise ConfigurationError(f"the version lacks {len(missing)} of the model's weights, such as {missing[0]}")

    def _record(self, version: str) -> None:
        self.version = version
        logger.info("Quarry loaded version %s of %s.", version, self._source.url)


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


def _is_in_checkpoints(model: Any, name: str) -> bool:
    """Whether a quantized model must load a parameter. Online quantization computes its scales."""
    match = _WEIGHT_OR_SCALE.search(name)
    method = getattr(model.get_submodule(name.rpartition(".")[0]), "quant_method", None)
    return match is not None and not (match["scale"] and getattr(method, "uses_meta_device", False))


def _forget_packing_kernels(model: Any) -> None:
    """These backends pack unquantized experts only when their kernel is built, and would misread reloaded ones."""
    packing = UnquantizedMoeBackend.CPU, UnquantizedMoeBackend.XPU
    for module in model.modules():
        method = getattr(module, "quant_method", None)
        if method is not None and getattr(method, "unquantized_backend", None) in packing:
            method.moe_kernel = None


def _check(config: Any, settings: Settings) -> None:
    if settings.follow and "quarry" not in (envs.VLLM_PLUGINS or ()):
        raise ConfigurationError(
            "vLLM starts the plug-in that follows new weights only if VLLM_PLUGINS lists quarry: set that variable, "
            'or add "follow": false to --model-loader-extra-config'
        )
    speculation = config.speculative_config
    has_draft = speculation is not None and speculation.draft_model_config not in (None, config.model_config)
    if has_draft and (speculation.draft_load_config or config.load_config).load_format == "quarry":
        raise ConfigurationError('a draft model needs its own loader: set "draft_load_config" in --speculative-config')


def _rank_of(worker: Any) -> Rank:
    rank: Rank = get_bound_model_loader(worker.get_model()).rank
    return rank


# The front end calls these by their names. Only a worker that loads from Quarry imports this file.
WorkerBase.quarry_version = lambda worker: _rank_of(worker).version
WorkerBase.quarry_stage = lambda worker, version: _rank_of(worker).stage(version)
WorkerBase.quarry_apply = lambda worker, version: _rank_of(worker).apply(worker, version)
