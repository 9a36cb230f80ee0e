"""The steps of a publish that all ranks take together. Only LoRA's factors leave their rank for another.

prepare     on the trainer's thread, with its process group: agree on the call and the plan, copy, compare replicas
send        there too, or on a thread with connections of its own: check the fit, begin, write, commit
"""

import pickle
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch

from .. import _native
from .._core.ranks import BackgroundRanks, Ranks, announced
from ..errors import DeadlineError, InvalidArgumentError, LostError, QuarryError, VersionNotFoundError
from .accidents import Offer, check_kind, check_not_empty, check_successor
from .active_adapter import ActiveAdapter
from .agreement import Call, Replicas, check_calls
from .configurations import configuration_files
from .contents import Contents, contents_of
from .live.fit import ADAPTER_CONFIG
from .slices import Model, TensorInfo
from .sources import Sources
from .tensors import DTYPES

_STEP_MAX = 2**63 - 1


@dataclass
class _Plan:
    """What the ranks have agreed on. It holds while the `key` of each rank stays the same."""

    key: object
    native: _native.Plan
    replicas: Replicas
    offer: Offer
    published: str | None = None
    """The last version with this plan, which the next one fits without a check."""


class _Prepared(NamedTuple):
    """All that `_send` needs of the model."""

    plan: _Plan
    buffers: list[memoryview]
    files: dict[str, bytes]
    """Only those of the first rank are published."""


class Publisher:
    """One rank's side of a model. It keeps the plan and the host memory of its last publish for the next one."""

    def __init__(self) -> None:
        self._plan: _Plan | None = None
        self._copies: dict[object, Any] = {}
        self._background_ranks: BackgroundRanks | None = None
        self.background: Future[Any] | None = None
        """The last publish, if it was sent by a thread. Until it has ended, it reads `_copies`."""

    def publish(self, weights: _native.Weights, model: Model, call: Call, group: Any) -> dict[str, Any]:
        ranks = Ranks(group)
        return _send(ranks, weights, self._prepare(ranks, model, call, copies_all=False), call)

    def snapshot(self, weights: _native.Weights, model: Model, call: Call, group: Any) -> Callable[[], dict[str, Any]]:
        """Returns the rest of the publish, which needs neither the model nor the trainer's process group."""
        prepared = self._prepare(Ranks(group), model, call, copies_all=True)
        self._background_ranks = self._background_ranks or BackgroundRanks(group)
        return partial(_send, self._background_ranks, weights, prepared, call)

    def wait_for_background(self, timeout: float) -> None:
        """Raises the error of the last publish, if a thread has sent it."""
        if self.background is not None:
            if not wait([self.background], timeout).done:
                raise DeadlineError(f"the last publish is still being sent after {timeout:g} s")
            self.background.result()

    def _prepare(self, ranks: Ranks, model: Model, call: Call, *, copies_all: bool) -> _Prepared:
        if self.background is not None and self.background.exception() is not None:
            # The failure may have broken the connections between the ranks.
            self._plan = None
        self.background = None
        _meet(ranks, call)
        sources: Sources
        files: dict[str, bytes]

        def is_planned() -> bool:
            nonlocal sources, files
            contents, files = _contents_and_files(model, call, is_first=ranks.rank == 0)
            sources = Sources(contents, call.dtype, copies_all=copies_all)
            return self._plan is not None and self._plan.key == _key(ranks, sources, call)

        if not all(ranks.on_each(is_planned)):
            self._plan = self._background_ranks = None
            self._plan = _agree_on_plan(ranks, sources, call, is_module=isinstance(model, torch.nn.Module))
        plan = self._plan
        assert plan is not None
        if not call.force:
            check_not_empty(plan.offer)
        compared = set(plan.replicas.indexes(ranks.rank))
        plan.replicas.check(ranks.on_each(lambda: sources.copy(self._copies, compared, force=call.force)))
        return _Prepared(plan, sources.buffers(self._copies), files)


def _meet(ranks: Ranks, call: Call) -> None:
    if ranks.rank < 0:
        raise InvalidArgumentError("this rank is not in the group: publish only on the ranks that are")
    with announced(ranks, f"{call.method} step {call.step} of {call.model}"):
        check_calls(ranks.on_each(lambda: call))
    if not 0 <= call.step <= _STEP_MAX:
        raise InvalidArgumentError(f"step must be from 0 to {_STEP_MAX}, found {call.step}")
    if call.dtype is not None and not (isinstance(call.dtype, torch.dtype) and call.dtype.is_floating_point):
        raise InvalidArgumentError(f"dtype must be a floating-point type of torch, found {call.dtype!r}")


def _contents_and_files(model: Model, call: Call, *, is_first: bool) -> tuple[Contents, dict[str, bytes]]:
    if not call.adapter:
        contents = contents_of(model)
        return contents, configuration_files(contents, call.dtype) if is_first else {}
    adapter = ActiveAdapter(model)
    if not call.force:
        adapter.check_base()
    return contents_of(adapter.tensors), {ADAPTER_CONFIG: adapter.config_file()}


def _key(ranks: Ranks, sources: Sources, call: Call) -> object:
    return sources.description, sources.places, ranks.group, call.adapter


def _agree_on_plan(ranks: Ranks, sources: Sources, call: Call, *, is_module: bool) -> _Plan:
    # Most ranks have the same tensors, whose list is then unpacked only once.
    own = pickle.dumps({it.name: TensorInfo(it.dtype, tuple(it.slice.shape)) for it in sources.stored})
    descriptions, places, lists = zip(*ranks.on_each(lambda: (sources.description, sources.places, own)), strict=True)
    tensors = {name: info for it in set(lists) for name, info in pickle.loads(it).items()}
    if not tensors:
        raise InvalidArgumentError("the model is empty: a version needs at least one tensor")
    native = _native.Plan(list(descriptions), ranks.rank)
    return _Plan(_key(ranks, sources, call), native, Replicas(places), Offer(tensors, is_module, call.adapter))


def _send(ranks: Ranks, weights: _native.Weights, prepared: _Prepared, call: Call) -> dict[str, Any]:
    plan, buffers, files = prepared

    def begin() -> str:
        # A publish that is refused must not fence the model's trainer.
        if not call.force:
            _check_fit(weights, plan)
        return weights.begin(call.step, call.rewind).wait()

    attempt = ranks.on_first(begin)
    try:
        ranks.on_each(lambda: weights.write(attempt, plan.native, ranks.rank, buffers).wait())
        version = ranks.on_first(lambda: weights.commit(attempt, plan.native, files).wait())
    except Exception:
        if ranks.rank == 0:
            # The next publish cleans up if this fails too.
            with suppress(QuarryError):
                weights.abort(attempt).wait()
        raise
    plan.published = version["id"]
    return version


def _check_fit(weights: _native.Weights, plan: _Plan) -> None:
    kept = [it["id"] for it in weights.versions().wait()]
    if not kept or kept[-1] == plan.published:
        return
    try:
        _check_fit_with(weights, plan, kept[-1])
    except InvalidArgumentError:
        # The current version may be an accident that no server has taken.
        served = {version for _, version, _, follows in weights.servers().wait() if follows is None}
        newest = next((it for it in reversed(kept) if it in served), kept[-1])
        if newest == kept[-1]:
            raise
        _check_fit_with(weights, plan, newest)


def _check_fit_with(weights: _native.Weights, plan: _Plan, version: str) -> None:
    try:
        hold = weights.open(version).wait()
    except (LostError, VersionNotFoundError):
        # A new publish is the remedy for a lost version.
        return
    try:
        tensors = {name: TensorInfo(DTYPES[dtype], tuple(shape)) for name, dtype, shape in hold.tensors()}
        is_adapter = ADAPTER_CONFIG in hold.file_names()
    finally:
        hold.release()
    check_kind(plan.offer, version, is_adapter=is_adapter)
    # Servers load each version of an adapter afresh, so its rank and its layers may change.
    if not is_adapter:
        check_successor(plan.offer, version, tensors)
