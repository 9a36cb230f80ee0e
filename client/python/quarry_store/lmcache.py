"""Quarry as an L2 adapter of LMCache's multiprocess server. See docs/use/engines/lmcache.md.

LMCache's controllers reset the event fds, unlock every hit and never retry a task.

L1 is LMCache's own cache in host memory, and L2 the storage behind it. LMCache submits a task, waits for the event fd
of its kind, and then fetches the result. `contained` logs an exception instead of raising it.
"""

import ctypes
import logging
from collections.abc import Mapping
from functools import partial
from itertools import compress
from typing import Any

from ._kv.faults import contained
from ._kv.lmcache.compat import LMCACHE, remote_memory_tags, serde_config
from ._kv.lmcache.keys import Keys
from ._kv.lmcache.members import ADAPTER_MEMBERS, check_members
from ._kv.lmcache.tasks import Result, Tasks, Work
from .blocks import BlockClient, Outcome, memory_at
from .errors import ConfigurationError
from .prometheus import export

with LMCACHE.importing():
    from lmcache.lmcache_native import Bitmap
    from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
    from lmcache.v1.distributed.internal_api import L1MemoryDesc, L2StoreResult
    from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
    from lmcache.v1.memory_management import MemoryObj

    from ._kv.lmcache.admission import Admission
    from ._kv.lmcache.repairs import Repairs
    from ._kv.lmcache.server import Server

    check_members(ADAPTER_MEMBERS)

__all__ = ["QuarryL2Adapter"]

_logger = logging.getLogger("quarry_store")


class QuarryL2Adapter(L2AdapterInterface):
    """The class that an adapter of type `plugin` names. `settings` are its `adapter_params`.

    It does not announce stored keys to LMCache's usage accounting, which would only grow: Quarry evicts without notice.
    """

    def __new__(cls, *arguments: Any, **options: Any) -> "QuarryL2Adapter":
        # A new abstract method fails here, before `__init__`.
        with LMCACHE.starting():
            adapter: QuarryL2Adapter = super().__new__(cls)
        return adapter

    def __init__(self, settings: Mapping[str, Any], l1_memory_desc: L1MemoryDesc | None = None) -> None:
        if l1_memory_desc is None:
            raise ConfigurationError("Quarry needs LMCache's L1 in host memory; a GDS L1 is not supported")
        with LMCACHE.starting():
            super().__init__()
            serde = serde_config()
            server = Server.of_caller()
            self._keys = Keys(settings.get("namespace") or "kv", settings.get("salt"), serde)
            # The lazy allocator also reserves its final size at once. LMCache closes its adapters before it frees L1.
            l1 = memory_at(l1_memory_desc.ptr, l1_memory_desc.size, l1_memory_desc)
        self._client = BlockClient.from_config(settings, others=["salt"], lease_hits=True)
        export(self._client)
        self._client.register(l1)
        self._stores = Tasks()
        self._lookups = Tasks()
        self._loads = Tasks()

        self._admission: Admission | None = None
        self._repairs: Repairs | None = None
        if server is None:
            _logger.warning(
                "Quarry's adapter cannot find LMCache's storage manager, so hits do not wait for space in L1, and lost "
                "chunks are not stored again."
            )
        else:
            self._admission = Admission(server, self._client, self._lookups.signal, has_serde=serde is not None)
            self._repairs = Repairs(server)

    def get_store_event_fd(self) -> int:
        return self._stores.fileno()

    def get_lookup_and_lock_event_fd(self) -> int:
        return self._lookups.fileno()

    def get_load_event_fd(self) -> int:
        return self._loads.fileno()

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        # One task may have the chunks of several requests.
        shared = list(map(self._is_shared, keys))
        if not any(shared):
            # LMCache would log every key of a failed store.
            return self._stores.skip([True] * len(keys))
        keys, objects = list(compress(keys, shared)), list(compress(objects, shared))

        def prepare() -> Work | None:
            if not all(map(self._keys.layout, keys, objects)):
                # No lookup could find these chunks.
                return None
            blocks = list(map(_padded, objects))
            job = self._client.store(map(self._keys.of, keys, objects), blocks)
            # A running store needs no repair.
            self._record_store(keys, [True] * len(keys))
            return Work(job, lambda outcome: self._record_store(keys, outcome.ok), sum(map(len, blocks)))

        return self._stores.submit(len(keys), prepare)

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        return {task_id: _store_result(result) for task_id, result in self._stores.pop_all().items()}

    def submit_lookup_and_lock_task(
        self, keys: list[ObjectKey], group_layout_descs: dict[int, MemoryLayoutDesc]
    ) -> int:
        def prepare() -> Work | None:
            self._keys.record_layouts(keys, group_layout_descs)
            # All keys of a lookup belong to one request.
            if not all(map(self._keys.is_shared, keys)):
                return None
            return Work(self._client.lookup(map(self._keys.of, keys)), partial(self._repair, keys))

        return self._lookups.submit(len(keys), prepare)

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        result = self._lookups.pop(task_id)
        found = _bitmap(result)
        if result and any(result.ok) and self._admission and not self._admission.admits(task_id, found):
            self._lookups.put(task_id, result)
            return None
        return found

    @contained()
    def submit_unlock(self, keys: list[ObjectKey]) -> None:
        self._client.unlock(map(self._keys.of, keys))
        if self._admission:
            self._admission.record_unlock(keys)

    @contained()
    def submit_touch(self, keys: list[ObjectKey]) -> None:
        keys = list(filter(self._keys.is_shared, keys))
        self._client.touch(map(self._keys.of, keys))
        if self._repairs and (doubtful := self._repairs.doubtful(keys)):
            self._check(doubtful)

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        def prepare() -> Work:
            if self._admission:
                self._admission.record_load()
            job = self._client.load(map(self._keys.of, keys, objects), map(_memory, objects))
            return Work(job, lambda outcome: self._client.count_unused("load_failed", outcome.ok.count(False)))

        return self._loads.submit(len(keys), prepare)

    def query_load_result(self, task_id: int) -> Bitmap | None:
        return _bitmap(self._loads.pop(task_id))

    def get_memory_tags(self) -> Any:
        return remote_memory_tags()

    @contained(lambda _: {"is_healthy": True})
    def report_status(self) -> dict[str, object]:
        outage = self._client.outage
        return {
            # False would mark the whole server unhealthy, although it still serves from L1.
            "is_healthy": True,
            "type": type(self).__name__,
            "outage": str(outage) if outage else None,
            "errors": self._client.errors,
            "locked": self._client.locked,
        }

    @contained()
    def close(self) -> None:
        self._client.close()

    @contained(lambda *_: False)
    def _is_shared(self, key: ObjectKey) -> bool:
        return self._keys.is_shared(key)

    def _check(self, keys: list[ObjectKey]) -> None:
        """Looks up chunks that LMCache has used without asking Quarry."""
        names = list(map(self._keys.of, keys))

        def on_end(outcome: Outcome) -> None:
            self._client.unlock(compress(names, outcome.ok))
            self._repair(keys, outcome)

        # Only the store controller asks for results while it has no task.
        self._stores.submit_aside(Work(self._client.lookup(names), on_end))

    def _repair(self, keys: list[ObjectKey], lookup: Outcome) -> None:
        if self._repairs:
            self._repairs.after_lookup(keys, lookup)

    def _record_store(self, keys: list[ObjectKey], stored: list[bool]) -> None:
        if self._repairs:
            self._repairs.record(keys, stored)


def _store_result(result: Result) -> L2StoreResult:
    if all(result.ok):
        return L2StoreResult(True, result.size_bytes)
    return L2StoreResult(False, 0)


@contained(lambda result: Bitmap(len(result.ok)))
def _bitmap(result: Result | None) -> Bitmap | None:
    if result is None:
        return None
    bitmap = Bitmap(len(result.ok))
    bitmap.batched_set([index for index, ok in enumerate(result.ok) if ok])
    return bitmap


def _memory(chunk: MemoryObj) -> memoryview:
    """The chunk's whole buffer, even if a serde has used only its start."""
    tensors = zip(chunk.get_shapes(), chunk.get_dtypes(), strict=True)
    return memory_at(chunk.data_ptr, sum(shape.numel() * dtype.itemsize for shape, dtype in tensors), chunk)


def _padded(chunk: MemoryObj) -> memoryview:
    """The bytes to store. A load asks for the whole buffer, whose unused end still holds other requests' data."""
    memory = _memory(chunk)
    used = chunk.get_size()
    if used < len(memory):
        ctypes.memset(chunk.data_ptr + used, 0, len(memory) - used)
    return memory
