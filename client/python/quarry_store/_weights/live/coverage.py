"""Checks that a first version fills the engine's own model, down to the parts of a fused weight.

An engine's loader leaves a missing part uninitialized, and reports a fused weight as loaded once it has any part. So
this writes a *mark* to the start of each part before the load, and looks for it afterwards. That holds for any loader
and any thread, and ignores the padding at the end of a part.
"""

import re
from collections.abc import Callable, Collection, Iterable
from itertools import accumulate
from typing import Any, Self, TypeAlias

import torch

from .fit import UnfitError

# By the size of an element. Wider floats read as NaN. One byte could be a weight, so its mark is a run.
_MARKS = {
    1: (torch.uint8, 0xA7),
    2: (torch.int16, 0x7FED),
    4: (torch.int32, 0x7FED5AC3),
    8: (torch.int64, 0x7FFD << 48),
}
_RUN = 8
_PARTS_WITHOUT_PADDING_MAX = 4
# Quantization adds further parameters, which a checkpoint need not have.
_WEIGHT = re.compile(r"^bias$|(^|_)(q?weight|weight_packed)$")
_SCALE = re.compile(r"(^|_)(weight_scale(_inv)?|scales)$")
_SINGLE_EXPERT = re.compile(r"experts\.\d+\.")
_KEYS_OR_VALUES = ("k_proj", "v_proj", "k_norm", "v_norm")

_Starts: TypeAlias = dict[str, list[int]]
"""The index of each part's first element, by the part's description."""
Replay: TypeAlias = Callable[[Any, str], tuple[Any, Callable[[], None]]]
"""For a module's parameter without memory: a stand-in that has some, and a call that repeats its loads into that."""


class Coverage:
    """Create it before the load. `parameters` are the names that the model has had before any post-processing.

    `tensors` are the version's names. `computes_scales` tells whether a module quantizes plain weights by itself.
    """

    def __init__(
        self, model: Any, parameters: Iterable[str], tensors: Collection[str], computes_scales: Callable[[Any], bool]
    ) -> None:
        self._model = model
        kinds = {name.rpartition(".")[2] for name in tensors}
        has_single_experts = any(map(_SINGLE_EXPERT.search, tensors))
        present = dict(model.named_parameters(remove_duplicate=False))
        unique: dict[int, tuple[str, _Starts]] = {}
        for name in filter(present.__contains__, parameters):
            if _is_required(model, name, kinds, computes_scales):
                unique.setdefault(id(present[name]), (name, _starts(model, name, has_single_experts)))
        self._starts = dict(unique.values())
        self._marks = {name: _Marks(present[name], it) for name, it in self._starts.items() if _is_plain(present[name])}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        """Another version may follow a lost one, and must not find marks in what it omits."""
        if kind is not None:
            present = dict(self._model.named_parameters(remove_duplicate=False))
            for name in self._marks.keys() & present.keys():
                self._marks[name].remove(present[name])

    @property
    def required(self) -> list[str]:
        """The parameters that a version must fill."""
        return list(self._starts)

    def check(self, reported: Iterable[str] = (), replay: Replay | None = None) -> None:
        """Raises if a part is not loaded. A model may declare that it omits a whole parameter, by reporting it."""
        present = dict(self._model.named_parameters(remove_duplicate=False))
        gaps = {name: self._gaps(name, present[name], replay) for name in self._starts if name in present}
        declared = {id(present[name]) for name in reported if name in present}
        for name, parts in gaps.items():
            if len(parts) == len(self._starts[name]):
                gaps[name] = [] if id(present[name]) in declared else [name]
        if missing := [part for parts in gaps.values() for part in parts]:
            raise UnfitError(
                f"it lacks {len(missing)} of the model's weights, such as {missing[0]}. "
                "Publish the whole model, with the names of its checkpoint"
            )

    def _gaps(self, name: str, parameter: Any, replay: Replay | None) -> list[str]:
        if parameter.is_meta and replay is not None:
            path, _, kind = name.rpartition(".")
            stand_in, load = replay(self._model.get_submodule(path), kind)
            marks = _Marks(stand_in, self._starts[name])
            load()
            return marks.remove(stand_in)
        return self._marks[name].remove(parameter) if name in self._marks else []


class _Marks:
    """The marks in one parameter."""

    def __init__(self, parameter: Any, starts: _Starts) -> None:
        self._parts, self._memory = list(starts), _memory(parameter)
        self._type, self._mark = _MARKS[parameter.element_size()]
        bits = self._bits(parameter)
        run = _RUN if parameter.element_size() == 1 else 1
        along = max((it for it, length in enumerate(bits.shape) if length >= run), default=bits.ndim - 1)
        index = torch.tensor(list(starts.values()), device="cpu")[:, None].repeat(1, run, 1)
        index[..., along] = (index[..., along] + torch.arange(run, device="cpu")).clamp(max=bits.shape[along] - 1)
        self._index = index.unbind(-1)
        self._before = bits[self._index]
        bits[self._index] = self._mark

    def remove(self, parameter: Any) -> list[str]:
        """Returns the parts that still had their mark. A loader that has replaced the memory has filled all."""
        if not _is_plain(parameter) or _memory(parameter) != self._memory:
            return []
        bits = self._bits(parameter)
        found = bits[self._index]
        is_marked = (found == self._mark).all(1)
        bits[self._index] = torch.where(is_marked[:, None], self._before, found)
        return [part for part, it in zip(self._parts, is_marked.tolist(), strict=True) if it]

    def _bits(self, parameter: Any) -> Any:
        return torch.atleast_1d(parameter.data).view(self._type)


def _memory(parameter: Any) -> object:
    return parameter.data_ptr(), parameter.dtype, parameter.shape


def _is_plain(parameter: Any) -> bool:
    return not parameter.is_meta and type(parameter.data) is torch.Tensor


def _is_required(model: Any, name: str, kinds: set[str], computes_scales: Callable[[Any], bool]) -> bool:
    path, _, kind = name.rpartition(".")
    module = model.get_submodule(path)
    size = getattr(module, kind).numel()
    if size == 0 or (_shares_kv(model, path) and path.endswith(_KEYS_OR_VALUES)):
        return False
    method = getattr(module, "quant_method", None)
    if method is None or type(method).__name__.startswith("Unquantized"):
        # The scales of the KV cache have defaults.
        return size > 1 or "scale" not in kind
    if _SCALE.search(kind):
        return not computes_scales(module)
    # A version that has zero points or the scales of inputs for some layers needs them for all.
    return bool(_WEIGHT.search(kind)) or kind in kinds


def _shares_kv(model: Any, path: str) -> bool:
    """Whether a module is in an attention that reads an earlier layer's cache, and so has no keys or values."""
    return bool(getattr(model.get_submodule(path.rpartition(".")[0]), "is_kv_shared_layer", False))


def _starts(model: Any, name: str, has_single_experts: bool) -> _Starts:
    path, _, kind = name.rpartition(".")
    module = model.get_submodule(path)
    parameter = getattr(module, kind)
    shape = tuple(parameter.shape) or (1,)
    if has_single_experts and kind.startswith(("w13_", "w2_")):
        return _starts_of_experts(name, shape, has_halves=kind.startswith("w13_") and _is_gated(module))

    sizes, along = list(getattr(module, "output_partition_sizes", ())), getattr(parameter, "output_dim", None)
    if len(sizes) < 2 or along is None or _shares_kv(model, path):
        return {name: [0] * len(shape)}
    # vLLM lists the padding of a fused weight as its last part. Models that fuse many may do so without saying it.
    count = len(sizes) - bool(getattr(module, "padding_size", 0) or len(sizes) > _PARTS_WITHOUT_PADDING_MAX)
    starts = {}
    for part, offset in enumerate(accumulate(sizes[: count - 1], initial=0)):
        if sizes[part]:
            # Packed weights and the scales of blocks have fewer rows.
            start = [0] * len(shape)
            start[along] = offset * shape[along] // sum(sizes)
            starts[f"part {part + 1} of {count} of {name}"] = start
    return starts


def _starts_of_experts(name: str, shape: tuple[int, ...], *, has_halves: bool) -> _Starts:
    starts = {}
    for expert in range(shape[0]):
        starts[f"this rank's expert {expert} in {name}"] = [expert, *(0 for _ in shape[1:])]
        # Some kernels transpose an expert. Its center is in the second half either way.
        if has_halves and len(shape) == 3:
            starts[f"the second half of this rank's expert {expert} in {name}"] = [expert, shape[1] // 2, shape[2] // 2]
    return starts


def _is_gated(experts: Any) -> bool:
    in_vllm = getattr(getattr(experts, "moe_config", None), "is_act_and_mul", True)
    return bool(in_vllm and getattr(getattr(experts, "moe_runner_config", None), "is_gated", True))
