"""Keeps `rm` from taking the origin's last checkpoint of a run while a later one is still on its way there."""

import errno
import time
from collections.abc import Collection, Mapping
from functools import partial

from .._core.calls import Blocking, Steps
from . import _outage
from ._entry import Entry
from ._names import METADATA, step_of

_DUE = ("pending", "uploading", "failed")
_PAUSE_MAX = 2.0


def awaited(step: int, states: Mapping[int, str]) -> list[int]:
    """The later steps of which one must be uploaded before `step` may go. `states` are those of the markers.

    The origin's newest checkpoint stays, and so does the oldest upload after it. If that were cancelled too, an origin
    that is slower than the saves would never get one.
    """
    uploaded = max((it for it, state in states.items() if state == "uploaded"), default=-1)
    due = sorted(it for it, state in states.items() if state in _DUE and it > uploaded)
    return [it for it in due if it > step] if step == uploaded or [step] == due[:1] else []


def wait_until_replaced(folder: Entry, removed: Collection[str], patience: float) -> Steps[None]:
    """Returns once the step in `folder` may go. `removed` has all paths that the call deletes."""
    step, began = step_of(folder.key), time.monotonic()
    while step is not None and folder.objects.origin:
        states = yield from _states(folder, removed)
        if not (later := awaited(step, states)):
            return
        waited = time.monotonic() - began
        if waited >= patience or _outage.is_away(folder) or all(states[it] == "failed" for it in later):
            message = f"the checkpoint stays until the origin has a later one, such as step {later[0]}"
            raise OSError(errno.EBUSY, message, folder.path)
        yield Blocking(partial(time.sleep, min(0.05 + waited / 4, _PAUSE_MAX, patience - waited)))


def _states(folder: Entry, removed: Collection[str]) -> Steps[dict[int, str]]:
    """The upload states of the run's markers, from the newest down to the first that is in the origin."""
    run = folder.parent
    states: dict[int, str] = {}
    paths = [details["name"] for details in (yield from run.children()) if details["type"] == "directory"]
    for step, path in sorted(((step, it) for it in paths if (step := step_of(it)) is not None), reverse=True):
        marker = run.child(f"{path.rpartition('/')[2]}/{METADATA}")
        if path != folder.path and marker.path in removed:
            continue
        if stat := (yield from marker.record()) or (yield from marker.stat()):
            states[step] = stat.state or "uploaded"
            if states[step] == "uploaded":
                break
    return states
