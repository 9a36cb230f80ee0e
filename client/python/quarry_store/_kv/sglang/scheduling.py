"""Runs the admission of hits and the repeated stores on SGLang's scheduler thread, which a backend never sees.

Neither is needed for correct answers. After a fault, SGLang therefore goes on with its own rules.
"""

import logging
from typing import Any
from weakref import WeakSet

from sglang.srt.runtime_context import get_disagg

from ..identity.hooks import Call, Hooks
from .admission import Admission, Backend
from .compat import RADIX_CACHE, RETRIES, backend_of
from .refresh import Refresh

BACKENDS: WeakSet[Backend] = WeakSet()
"""Quarry's backends. The hooks leave a cache with any other backend alone."""

# The state lives on the cache's table of retries, because that is the object which sees the scheduler's queue.
_ATTRIBUTE = "quarry_scheduling"

_logger = logging.getLogger("quarry_store")


class _OptionalHooks(Hooks):
    def fail(self, cause: str) -> None:
        if self.failure is None:
            self.failure = cause
            _logger.error("Quarry cannot follow SGLang's scheduler, so a busy server will lose hits: %s", cause)


SCHEDULER_HOOKS = _OptionalHooks()


class _Scheduling:
    def __init__(self, cache: Any, backend: Backend) -> None:
        self.backend = backend
        self.admission = Admission(cache, backend)
        self.refresh = Refresh(cache)


def _scheduling(cache: Any) -> _Scheduling | None:
    """Returns the state for this cache and its present backend, which begins at its first use."""
    retries = cache.storage_prefetch_retries
    backend = backend_of(cache.cache_controller) if cache.enable_storage else None
    # With `buffer_only`, SGLang parks hits itself. A decode server prefetches only for requests that it has admitted.
    is_left_to_sglang = cache.host_memory_mode != "cache" or get_disagg().disaggregation_mode == "decode"
    if backend is None or backend not in BACKENDS or SCHEDULER_HOOKS.failure or is_left_to_sglang:
        _close(retries)
        return None

    if hasattr(retries, _ATTRIBUTE) and getattr(retries, _ATTRIBUTE).backend is not backend:
        _close(retries)
    if not hasattr(retries, _ATTRIBUTE):
        setattr(retries, _ATTRIBUTE, _Scheduling(cache, backend))
    scheduling: _Scheduling = getattr(retries, _ATTRIBUTE)
    return scheduling


def _close(retries: object) -> None:
    if scheduling := getattr(retries, _ATTRIBUTE, None):
        delattr(retries, _ATTRIBUTE)
        scheduling.admission.close()


@SCHEDULER_HOOKS.before(RADIX_CACHE, "prefetch_from_storage")
def _begin(call: Call) -> None:
    """Requests can arrive before the first step, and SGLang's own limit must not apply to them."""
    _scheduling(call.target)


@SCHEDULER_HOOKS.before(RADIX_CACHE, "_drain_storage_control_queues_impl")
def _filter_lookups(call: Call) -> None:
    """A detach ends with this call too, when the controller has no backend any more."""
    if scheduling := _scheduling(call.target):
        call.arguments["n_storage_hit"] = scheduling.admission.filter_lookups(call.arguments["n_storage_hit"])


@SCHEDULER_HOOKS.before(RETRIES, "pop_ready")
def _step(call: Call) -> None:
    if scheduling := getattr(call.target, _ATTRIBUTE, None):
        loaded_nodes = scheduling.admission.step(call.arguments["waiting_queue"])
        scheduling.refresh.step(loaded_nodes)


@SCHEDULER_HOOKS.after(RADIX_CACHE, "insert")
def _refresh(call: Call) -> None:
    scheduling = _scheduling(call.target)
    if scheduling and call.result is not None and call.result.last_device_node is not None:
        scheduling.refresh.inserted(call.result.last_device_node, call.result.prefix_len)


@SCHEDULER_HOOKS.before(RADIX_CACHE, "reset")
def _flush(call: Call) -> None:
    # The cache's constructor resets it too, before it has this table.
    _close(getattr(call.target, "storage_prefetch_retries", None))
