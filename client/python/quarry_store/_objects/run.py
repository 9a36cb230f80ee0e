"""The checkpoints of one training run."""

import operator
import warnings
from dataclasses import dataclass
from typing import Literal

from .. import _native
from .._core.batches import checked
from .._core.calls import Steps, awaitable, blocking
from .._core.calls import step as call
from ..errors import InvalidArgumentError
from .handles import AsyncObjects, Objects
from .options import Seconds, Terms, seconds


@dataclass(frozen=True)
class Checkpoint:
    """The folder of one step."""

    step: int
    key: str
    """The folder, without a slash at its end."""
    state: Literal["complete", "incomplete", "broken", "unavailable"]
    """An incomplete one has no `.metadata`, a broken one lacks a part, and an unavailable one needs the origin."""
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
        self.objects = objects
        self.prefix = prefix.removesuffix("/")
        self._open(Terms())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.prefix!r} in {self.objects.name!r}>"

    def key(self, step: int) -> str:
        """Returns the folder for a new checkpoint: `PREFIX/step-N`."""
        return self._open(Terms()).key(_number("step", step))

    def _open(self, terms: Terms) -> _native.Run:
        return _native.Run(self.objects._native.with_options(terms), self.prefix)


def _number(name: str, value: int) -> int:
    if not 0 <= (number := operator.index(value)) < 2**64:
        raise InvalidArgumentError(f"{name} is out of range: {number}")
    return number


def latest(self: _Base, *, cluster_only: bool = False, timeout: float | None = None) -> Steps[Checkpoint | None]:
    """Returns the complete checkpoint with the highest step, or `None` if the run has none.

    While the origin is down, this returns the newest one in the cluster. Without one it raises `OriginError`, so that
    a trainer does not start over. `cluster_only` does not ask the origin.
    """
    fields = yield from call(self._open(Terms(timeout=timeout, cluster_only=cluster_only)).latest())
    return Checkpoint(**fields) if fields else None


def steps(self: _Base, *, cluster_only: bool = False, timeout: float | None = None) -> Steps[list[Checkpoint]]:
    """Returns all checkpoints, complete or not, by ascending step. An origin that is down causes a `RuntimeWarning`."""
    found, failure = yield from call(self._open(Terms(timeout=timeout, cluster_only=cluster_only)).steps())
    if failure:
        warnings.warn(f"checkpoints that only the origin has are left out: {failure}", RuntimeWarning, stacklevel=4)
    return [Checkpoint(**fields) for fields in found]


def wait_for(self: _Base, step: int, timeout: Seconds = 3600.0) -> Steps[Checkpoint]:
    """Returns the first complete checkpoint from `step` on, or raises `DeadlineError` after `timeout` seconds."""
    return Checkpoint(**(yield from call(self._open(Terms()).wait_for(_number("step", step), seconds(timeout)))))


def keep_last(
    self: _Base,
    n: int,
    *,
    grace: Seconds | None = None,
    include_origin_only: bool = False,
    dry_run: bool = False,
    timeout: float | None = None,
) -> Steps[list[int]]:
    """Deletes all but the `n` newest complete checkpoints, here and in the origin. Returns the deleted steps.

    The newest uploaded checkpoint stays, and so do up to two newer ones that are being uploaded. The leftovers of a
    failed save go once a later step is complete and nothing has been written to them for `grace`, an hour by default.
    A delete that has to wait for the origin causes a `RuntimeWarning`, and a later call finishes it.

    Checkpoints fail independently, with `BatchError`. One that only the origin has needs `include_origin_only`.
    """
    run = self._open(Terms(timeout=timeout, include_origin_only=include_origin_only))
    found, results = yield from call(run.keep_last(_number("n", n), seconds(grace), dry_run))
    checkpoints = [Checkpoint(**fields) for fields in found]
    deleted = []
    for checkpoint, (action, why) in zip(checkpoints, checked([it.key for it in checkpoints], results), strict=True):
        if action == "deleted":
            deleted.append(checkpoint.step)
        elif action == "postponed":
            warnings.warn(f"{checkpoint.key} is not deleted yet: {why}", RuntimeWarning, stacklevel=4)
    return deleted


class Run(_Base):
    """The checkpoints in the folders `step-N`, `step_N`, `checkpoint-N` or `N` below `prefix`.

    A checkpoint is complete if its folder has `.metadata` and every part that it names can be read. A run keeps no
    state, and can be pickled.
    """

    latest = blocking(latest)
    steps = blocking(steps)
    wait_for = blocking(wait_for)
    keep_last = blocking(keep_last)


class AsyncRun(_Base):
    """`Run` for asyncio."""

    latest = awaitable(latest)
    steps = awaitable(steps)
    wait_for = awaitable(wait_for)
    keep_last = awaitable(keep_last)
