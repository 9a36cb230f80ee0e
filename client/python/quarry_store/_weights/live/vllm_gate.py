"""Makes new requests wait in front of an engine's scheduler, until it has finished those that it has.

vLLM's own pause would answer them with an error. It would also leave a preempted request queued, whose answer would
then mix two versions. The front end calls these functions as methods of the engine's core.

A user's pause or sleep is not ours to end, and a sleeping model has no memory to copy to. One that comes during the
drain therefore postpones the switch, and one that comes after it waits at the gate too.
"""

from typing import Any

from .vllm_settings import APPLY

ASLEEP, DRAINING, CLOSED = "asleep", "draining", "closed"
_RELOAD = "reload_weights"
_CONTROLS = {
    *("pause_generation", "pause_scheduler", "resume_scheduler", "sleep", "wake_up"),
    *("checkpoint_prepare", "release_kv_cache_memory"),
}


class _Gate:
    """Takes the place of the core's handler of requests."""

    def __init__(self, core: Any) -> None:
        self._handle = core._handle_client_request
        self.waiting: list[tuple[Any, Any]] = []
        self.is_closed = self.has_paused = False

    def __call__(self, kind: Any, request: Any) -> None:
        is_kept = kind.name == "ADD" or (kind.name == "UTILITY" and self.is_closed and _is_control(*request[2:]))
        # An abort may be for a request on either side.
        if is_kept or kind.name == "ABORT":
            self.waiting.append((kind, request))
        if not is_kept:
            self._handle(kind, request)


def _is_control(method: str, arguments: Any) -> bool:
    return method in _CONTROLS or (method == "collective_rpc" and arguments[0] == _RELOAD)


def _gate_of(core: Any) -> _Gate | None:
    gate: _Gate | None = vars(core).get("_handle_client_request")
    return gate


def quarry_close_gate(core: Any, drains: bool) -> str:
    """The front end repeats this while the engine is `DRAINING`."""
    gate = _gate_of(core)
    if gate is not None and gate.is_closed:
        return CLOSED
    if core.is_sleeping():
        return ASLEEP
    gate = core._handle_client_request = gate or _Gate(core)
    gate.is_closed = not (drains and core.scheduler.get_num_unfinished_requests())
    return CLOSED if gate.is_closed else DRAINING


def quarry_pause(core: Any, mode: str) -> Any:
    """Empties the caches, but for that of multimodal inputs, on which the waiting requests rely."""
    core._handle_client_request.has_paused = True
    return core.pause_scheduler(mode, True, True, False)


def quarry_open_gate(core: Any) -> None:
    if gate := _gate_of(core):
        if gate.has_paused:
            core.resume_scheduler()
        del core._handle_client_request
        for kind, request in gate.waiting:
            core._handle_client_request(kind, request)


def quarry_reload_if_retired(core: Any) -> None:
    """From now on, `reload_weights` gives a paused engine the current version if its own is retired."""

    def call(method: Any, timeout: float | None = None, args: Any = (), kwargs: Any = None) -> Any:
        on_workers = type(core).collective_rpc
        is_plain_reload = method == _RELOAD and not args and not kwargs
        may_switch = is_plain_reload and core.is_sleeping() and not core.scheduler.get_num_unfinished_requests()
        successor = next(filter(None, on_workers(core, "quarry_successor")), None) if may_switch else None
        if successor is None:
            return on_workers(core, method, timeout, args, kwargs)
        core._reset_caches(reset_mm_cache=False)
        results = on_workers(core, APPLY, timeout, (successor, True))
        core.set_weight_version(successor)
        return results

    core.collective_rpc = call


METHODS = quarry_close_gate, quarry_pause, quarry_open_gate, quarry_reload_if_retired
