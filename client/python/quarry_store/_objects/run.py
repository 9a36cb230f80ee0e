"""The checkpoints of one training run.

The native client decides which checkpoints are complete and which to delete. Each function with a parameter `self`
defines one method, as a generator of native calls. The classes at the end get their methods from these, through
`blocking` or `awaitable`.
"""

import operator
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from .. import _native
from .._core.batches import checked
from .._core.calls import Steps, awaitable, blocking
from .._core.calls import step as call
from ..errors import InvalidArgumentError, LostError, QuarryError, UnavailableError
from .handles import AsyncObjects, Objects
from .options import UPLOAD_TIMEOUT, Seconds, Terms, seconds


@dataclass(frozen=True)
class Checkpoint:
    """The folder of one step."""

    step: int
    """The number in the folder's name."""
    key: str
    """The folder, without a slash at its end."""
    state: Literal["complete", "incomplete", "broken", "unavailable"]
    """An incomplete one has no `.metadata`, a broken one lacks a file, and an unavailable one needs the origin."""
    in_cluster: bool
    """Whether it loads without the origin."""
    in_origin: bool
    """Whether it loads without the cluster."""
    size: int
    """The bytes of all objects in the folder."""
    detail: str
    """Why it is not complete, or else the last error of its upload."""


class _Base:
    def __init__(self, objects: Objects | AsyncObjects, prefix: str = "") -> None:
        self.objects: Objects | AsyncObjects = objects
        """The run's namespace."""
        self.prefix: str = prefix.removesuffix("/")
        """The run's folder, without a slash at its end."""
        # An invalid prefix should fail now.
        self._open(Terms())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.prefix!r} in {self.objects.name!r}>"

    def key(self, step: int) -> str:
        """Returns the folder for a new checkpoint: `PREFIX/step-N`. `delete` removes it."""
        return self._open(Terms()).key(_number("step", step))

    def _open(self, terms: Terms) -> _native.Run:
        return _native.Run(self.objects._native.with_options(terms), self.prefix)


def _number(name: str, value: int) -> int:
    if not 0 <= (number := operator.index(value)) < 2**64:
        raise InvalidArgumentError(f"{name} is out of range: {number}")
    return number


def _warn(messages: Iterable[str]) -> None:
    for message in messages:
        warnings.warn(message, RuntimeWarning, stacklevel=5)


def latest(
    self: _Base, *, strict: bool = False, cluster_only: bool = False, timeout: float | None = None
) -> Steps[Checkpoint | None]:
    """Returns the complete checkpoint with the highest step, or `None` if the run has none.

    A `RuntimeWarning` says if a later step cannot be loaded, or if a lower one was saved last. With `strict`, a run
    whose saves are all broken or in another layout raises `LostError`, so that a trainer does not start over.

    While the origin is down, this returns the newest one in the cluster. Without one it raises the origin's error.
    `cluster_only` asks the origin only if the cluster has no checkpoint.
    """
    run = self._open(Terms(timeout=timeout, cluster_only=cluster_only))
    fields, messages, refusal = yield from call(run.resume())
    if strict and refusal:
        raise LostError(f"{refusal}; to start over, delete those steps or pass strict=False")
    _warn(messages)
    return Checkpoint(**fields) if fields else None


def steps(self: _Base, *, cluster_only: bool = False, timeout: float | None = None) -> Steps[list[Checkpoint]]:
    """Returns all checkpoints, complete or not, by ascending step. An origin that is down causes a `RuntimeWarning`."""
    checkpoints, failure = yield from call(self._open(Terms(timeout=timeout, cluster_only=cluster_only)).steps())
    if failure:
        warnings.warn(f"checkpoints that only the origin has are left out: {failure}", RuntimeWarning, stacklevel=4)
    return [Checkpoint(**fields) for fields in checkpoints]


def wait_for(self: _Base, step: int, timeout: Seconds = 3600.0) -> Steps[Checkpoint]:
    """Returns the first complete checkpoint from `step` on, or raises `DeadlineError` after `timeout` seconds."""
    return Checkpoint(**(yield from call(self._open(Terms()).wait_for(_number("step", step), seconds(timeout)))))


def persist(self: _Base, step: int, timeout: Seconds = UPLOAD_TIMEOUT) -> Steps[Checkpoint]:
    """Uploads a step and waits for the origin, or raises `UploadTimeoutError` after `timeout` seconds.

    A step that `persist_every` skipped becomes a milestone. Any other step is only uploaded, and a later `keep_last`
    may delete it.
    """
    return Checkpoint(**(yield from call(self._open(Terms()).persist(_number("step", step), seconds(timeout)))))


def keep_last(
    self: _Base,
    n: int,
    *,
    keep_every: int | None = None,
    grace: Seconds | None = None,
    include_origin_only: bool = False,
    dry_run: bool = False,
    timeout: float | None = None,
) -> Steps[list[int]]:
    """Deletes all but the `n` newest complete checkpoints, here and in the origin. Returns the deleted steps.

    These stay too: the `n` that were saved last, the newest uploaded one, up to two newer ones that are being uploaded,
    the newest one without a TTL, and the milestones. Those are the multiples of `keep_every`, none if it is 0, and by
    default the steps that `persist_every` uploaded.

    The leftovers of a failed save go once a later step is complete and nothing has been written to them for `grace`, an
    hour by default. A folder without `.metadata` that has other files stays, and so do another run within a step and
    the files that another program has added to a step in the origin.
    A delete that has to wait for the origin causes a `RuntimeWarning`, and a later call finishes it.

    Checkpoints fail independently, with `BatchError`. One that only the origin has needs `include_origin_only`.
    """
    run = self._open(Terms(timeout=timeout, include_origin_only=include_origin_only))
    every = None if keep_every is None else _number("keep_every", keep_every)
    checkpoints, results, messages = yield from call(run.keep_last(_number("n", n), every, seconds(grace), dry_run))
    _warn(messages)
    outcomes = list(zip(checkpoints, checked([it["key"] for it in checkpoints], results), strict=True))
    _warn(f"{it['key']} is not deleted yet: {why}" for it, (action, why) in outcomes if action == "postponed")
    return [it["step"] for it, (action, _) in outcomes if action == "deleted"]


def delete(
    self: _Base,
    step: int,
    *,
    include_origin_only: bool = False,
    cluster_only: bool = False,
    dry_run: bool = False,
    timeout: float | None = None,
) -> Steps[bool]:
    """Deletes the folder of one step, here and in the origin, with `.metadata` first. Returns whether it existed.

    A delete that has not finished raises `BatchError`, which is `retryable` if it only has to wait. A step that
    several folders have, like `step-1` and `step_1`, raises `InvalidArgumentError`.
    """
    run = self._open(Terms(timeout=timeout, include_origin_only=include_origin_only, cluster_only=cluster_only))
    deleted, messages = yield from _finish(run.delete(_number("step", step), dry_run))
    _warn(messages)
    return bool(deleted)


def rewind(
    self: _Base, step: int, *, include_origin_only: bool = False, dry_run: bool = False, timeout: float | None = None
) -> Steps[list[int]]:
    """Deletes all steps after `step`, milestones too, so that the run resumes from it. Returns the deleted steps.

    Stop the trainer first. Nothing is deleted unless `step` is complete and the origin answers. A rewind that has not
    finished raises `BatchError`, which is `retryable` if it only has to wait.
    """
    run = self._open(Terms(timeout=timeout, include_origin_only=include_origin_only))
    deleted, messages = yield from _finish(run.rewind(_number("step", step), dry_run))
    _warn(messages)
    return deleted


def _finish(removal: "_native.Call[_native._Pruned]") -> Steps[tuple[list[int], list[str]]]:
    """Returns the deleted steps and the warnings, or raises if a delete is unfinished."""
    checkpoints, results, messages = yield from call(removal)
    items: list[tuple[str, str] | QuarryError] = []
    for fields, result in zip(checkpoints, results, strict=True):
        if isinstance(result, tuple) and result[0] == "postponed":
            items.append(error := UnavailableError(f"{fields['key']} is not deleted yet: {result[1]}"))
            error.retryable = True
        else:
            items.append(result)
    outcomes = list(zip(checkpoints, checked([it["key"] for it in checkpoints], items), strict=True))
    return [it["step"] for it, (action, _) in outcomes if action == "deleted"], [*messages]


class Run(_Base):
    """The checkpoints in the folders `step-N`, `step_N`, `checkpoint-N` or `N` below `prefix`.

    A checkpoint is complete if its folder has `.metadata` and every file that it names can be read. A run keeps no
    state, and can be pickled.

    Options of several methods:
        dry_run: reports what would be deleted, and deletes nothing.
        include_origin_only: also deletes the checkpoints that only the origin has.
        cluster_only: ignores what only the origin has.
    """

    latest = blocking(latest)
    steps = blocking(steps)
    wait_for = blocking(wait_for)
    persist = blocking(persist)
    keep_last = blocking(keep_last)
    delete = blocking(delete)
    rewind = blocking(rewind)


class AsyncRun(_Base):
    """`Run` for asyncio."""

    latest = awaitable(latest)
    steps = awaitable(steps)
    wait_for = awaitable(wait_for)
    persist = awaitable(persist)
    keep_last = awaitable(keep_last)
    delete = awaitable(delete)
    rewind = awaitable(rewind)
