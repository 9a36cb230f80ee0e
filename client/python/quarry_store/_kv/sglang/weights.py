"""Follows the weights of one SGLang rank, and reports to `Weights`.

SGLang does not tell a backend of an update, so the hooks at the end of this file observe its methods. After an update,
every rank sums its tensors at its next step, and a thread collects the sums of the others. The keys stay private until
all have arrived. The ranks need not switch in the same step: a hit needs the pages of all, and each key is right.

All calls run on the scheduler's thread, except for `Server.state`.
"""

import inspect
import logging
import threading
import time
import uuid
from concurrent.futures import Future, wait
from typing import Any

from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.runtime_context import get_context, get_lora, get_serving

from ..._core.background import in_background
from ..._weights.live.sglang_rank import Rank
from ..identity.hooks import Call, Hooks
from ..identity.sharing import UNVERSIONED, Advice, Evidence, Sharing, Weights
from ..identity.tensor_sums import of_all_ranks, sum_tensors
from .compat import CONTROLLER, UPDATER, UPDATES
from .config import describe
from .files import examine_additions, examine_models, known, locations
from .ranks import Ranks

HOOKS = Hooks()

_ADVICE = Advice(
    to_name="Set --weight-version to a name for the weights, and change it whenever they change.",
    to_version="Send a new weight_version with each update, or POST /update_weight_version after it.",
    to_flush="POST /flush_cache. A first attach, a new version and resumed memory count as updates too.",
)
# A lookup waits this long for the other ranks' sums. The wait must be short, because they may be waiting for this rank.
_WAIT_SECONDS_MAX = 2.0
_GATHER_SECONDS_MAX = 300.0

_logger = logging.getLogger("quarry_store.keys")


class Server:
    """The weights of one published configuration. They outlive a backend, which SGLang can detach and attach again."""

    current: "Server | None" = None

    def __init__(self, scheduler: Any, host_pool: HostKVCache) -> None:
        self.serving = get_serving()
        self._scheduler = scheduler
        self._host_pool = host_pool
        self._ranks = Ranks.of_server()
        self._lock = threading.Lock()
        self._tag = uuid.uuid4().hex
        self._version: str = self.serving.weight_version
        self.failed_clears: dict[str, str] = {}
        """A private tag for each block group that may still have the pages which a user wanted to delete."""

        arguments = get_context().resolved_server_args_dict()
        self.parts = describe(arguments, self._runners())
        arguments = {**arguments, "loras": get_lora().lora_paths}
        # The default name is the model's path, which must not separate equal folders.
        name: str | None = self.serving.served_model_name
        self.name = None if name == arguments["model_path"] else name
        self.location = repr(locations(arguments))
        self._has_outside_experts = _has_outside_experts(arguments)

        # The updates of the model, and those since then that changed only the draft. All ranks count alike.
        self._updates = self._draft_updates = 0
        self._is_updating = False
        # The occasion of the sum that is due, if one is, and the sums on their way from the other ranks.
        self._due: str | None = None
        self._sums: Future[Evidence] | None = None
        self._has_waited = False

        is_starting = scheduler.is_initializing
        if is_starting and Rank.current:
            files = known(Evidence(gap="Its weights come from Quarry."))
        elif is_starting:
            files = examine_models(arguments, scheduler.tp_worker.model_runner.model, self._ranks)
        else:
            files = known(Evidence(gap="The backend was first attached after the start."))
        self._weights = Weights(files, _ADVICE, is_named=self._version != UNVERSIONED, has_run=False)
        self._additions = examine_additions(arguments, self._ranks)
        # The version from Quarry that the keys name, in place of a sum and of SGLang's weight version.
        self._published: str | None = None
        if is_starting:
            self._load_published(holds_kv=False)
        else:
            # An earlier update from tensors leaves no trace.
            if Rank.current:
                Rank.current.version = None
            self.end_update("after the first attach")

    @classmethod
    def attach(cls, host_pool: HostKVCache, *, has_run: bool) -> "Server":
        """Call this while SGLang's scheduler constructs the backend."""
        server = _server()
        if server is None:
            server = cls.current = cls(_calling_scheduler(), host_pool)
        server._weights.has_run = has_run
        return server

    def state(self) -> tuple[Sharing, str, str]:
        """The weights that compute the pages now, the content of the added files, and the version."""
        with self._lock:
            sharing, version = self._weights.sharing(self._version), self._published or self._version
        additions = self._additions.result() if self._additions.done() else None
        if additions and not additions.gap:
            return sharing, additions.content, version
        why = f"It needs the content of its LoRA adapters and other files. {additions.gap}" if additions else ""
        return Sharing(f"private:{self._tag}:{sharing.weights}", is_private=True, why_private=why), "", version

    @property
    def is_settled(self) -> bool:
        """Whether all evidence of the present weights has arrived."""
        sharing, _, _ = self.state()
        return not sharing.is_private or bool(sharing.why_private)

    def advance(self, *, is_lookup: bool) -> None:
        """Notices a new version, sums the tensors if that is due, and takes the sums that have arrived."""
        if self._due and Rank.current:
            self._load_published(holds_kv=self._holds_kv())
        if self.serving.weight_version != self._version:
            self._change_version()

        if (self._due or (self._sums is None and self._weights.needs_sum)) and self._has_whole_weights():
            self._sums = self._sum(self._due or "at the start")
            self._due, self._has_waited = None, False

        # Without the wait, the first requests after an update would miss.
        if self._sums and not self._has_waited and (is_lookup or self._ranks.size == 1):
            self._has_waited = True
            wait([self._sums], _WAIT_SECONDS_MAX)
        if self._sums and self._sums.done():
            with self._lock:
                self._weights.record_sum(self._sums.result())
            self._sums = None

    def begin_update(self, *, is_draft: bool) -> None:
        """A call may change the weights of the model or of one draft runner, even if it fails."""
        if is_draft:
            self._draft_updates += 1
        else:
            # The calls for this rank's draft runners usually follow, and other pipeline stages have none.
            self._updates, self._draft_updates = self._updates + 1, 1 - len(self._runners())
        self._is_updating = True
        self._sums = None
        if Rank.current:
            Rank.current.version = None
        with self._lock:
            self._published = None
            self._weights.begin_update(self.serving.weight_version, holds_kv=False)

    def end_update(self, occasion: str) -> None:
        """Trainers often flush before an update instead of after it, so this looks at the pools themselves."""
        self._is_updating = False
        self._due, self._sums = occasion, None
        with self._lock:
            self._published = None
            self._weights.doubt(holds_kv=False)
            if self._holds_kv():
                # Requests can run in the middle of an update, so not even an equal sum would vouch for their KV.
                self._weights.distrust_kv()

    def resume(self) -> None:
        """All runners have got their memory back."""
        for runner in self._runners():
            self.begin_update(is_draft=runner.is_draft_worker)
        self.end_update("after its memory was resumed")

    def flush(self) -> None:
        with self._lock:
            if self._is_updating:
                # The private pages are from an earlier part of the update.
                self._weights.doubt(holds_kv=False)
            self._weights.flush()

    def _load_published(self, *, holds_kv: bool) -> None:
        """Takes the version as the evidence, if the last update came from Quarry and there is no draft model."""
        if Rank.current and (version := Rank.current.version) and len(self._runners()) == 1:
            self._due = self._sums = None
            with self._lock:
                self._published, self._version = version, self.serving.weight_version
                self._weights.load_published(version, holds_kv=holds_kv)

    def _change_version(self) -> None:
        """Without an update, a new version suggests that a trainer has written to the model by itself."""
        with self._lock:
            self._version = self.serving.weight_version
            if not self._due and self._version != self._published:
                self._published = None
                self._due, self._sums = "after a new version", None
                self._weights.doubt(holds_kv=self._holds_kv())

    def _sum(self, occasion: str) -> Future[Evidence]:
        began = time.monotonic()
        own = sum_tensors([runner.model for runner in self._runners()])
        if own.content:
            _logger.info("Quarry summed the model's tensors %s, in %.2f s.", occasion, time.monotonic() - began)
            if self._has_outside_experts:
                own = Evidence(own.content, "Some of its experts lie outside its tensors.", allows_name=True)

        event = repr([self._updates, self._draft_updates, self._version])
        self._ranks.report("tensors", event, own)
        return in_background(lambda: of_all_ranks(self._ranks.gather("tensors", event, _GATHER_SECONDS_MAX)))

    def _has_whole_weights(self) -> bool:
        """Reading released memory would end the process. A trainer resumes the KV cache last, after its update."""
        updates = self._scheduler.weight_updater
        return not self._is_updating and updates._session is None and not {"weights", "kv_cache"} & updates.offload_tags

    def _holds_kv(self) -> bool:
        """A running load has host pages too, so its remaining pools miss instead of coming from other weights."""
        on_host = self._host_pool.available_size() < self._host_pool.logical_size
        return bool(on_host) or _is_in_use(self._scheduler.tp_worker.model_runner.token_to_kv_pool_allocator)

    def _runners(self) -> list[Any]:
        workers = [self._scheduler.tp_worker, self._scheduler.draft_worker]
        return [runner for worker in workers if worker is not None for _, runner in worker.weight_update_runners()]


def _server() -> Server | None:
    server = Server.current
    return server if server is not None and server.serving is get_serving() else None


def _calling_scheduler() -> Any:
    """SGLang gives a backend no way to the scheduler that constructs it."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        caller = frame.f_locals.get("self")
        if hasattr(caller, "tp_worker") and hasattr(caller, "is_initializing"):
            return caller
    raise AttributeError("the Quarry backend was not constructed by SGLang's scheduler")


def _has_outside_experts(arguments: dict[str, Any]) -> bool:
    is_packed = arguments["load_format"] == "expert_pack"
    return bool(is_packed or arguments.get("enable_paged_experts") or arguments.get("kt_weight_path"))


def _is_in_use(allocator: Any) -> bool:
    """Whether the device's pool holds at least one page. Without an allocator to ask, it may."""
    if allocator is None:
        return True
    # With a sliding window, the allocator reports its smaller pool, which can be empty while the other holds KV.
    allocators = [allocator, getattr(allocator, "full_attn_allocator", None)]
    return any(it.size - it.available_size() >= it.page_size for it in allocators if it is not None)


def _changes_weights(call: Call) -> bool:
    """The expert balancer reloads unchanged weights with a filter."""
    return call.arguments.get("weight_name_filter") is None


# Updates that come neither from disk nor by IPC run in a session.
@HOOKS.before(UPDATER, "update_weights_from_disk", "update_weights_from_ipc", "begin_weight_update")
def _begin_update(call: Call) -> None:
    if _changes_weights(call) and (server := _server()):
        server.begin_update(is_draft=call.target.get_model_runner().is_draft_worker)


@HOOKS.after(UPDATER, "update_weights_from_disk", "update_weights_from_ipc", "end_weight_update")
def _end_update(call: Call) -> None:
    if _changes_weights(call) and (server := _server()):
        server.end_update("after an update")


@HOOKS.after(UPDATES, "_import_static_state")
def _resume_weights(_call: Call) -> None:
    """Released weights come back with any content, unless SGLang has kept a copy."""
    if server := _server():
        server.resume()


@HOOKS.after(CONTROLLER, "reset")
def _flush(_call: Call) -> None:
    if server := _server():
        server.flush()
