"""Quarry as an L2 adapter of LMCache's multiprocess server. See docs/use/engines/lmcache.md.

LMCache's controllers reset the event fds, unlock every hit and never retry a task, so the adapter needs no thread.
"""

import ctypes
import itertools
import json
import logging
import threading
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

import torch
from lmcache.lmcache_native import Bitmap
from lmcache.v1.distributed.api import MemoryLayoutDesc, MemoryResidency, MemorySegment, MemoryTags, ObjectKey
from lmcache.v1.distributed.internal_api import L1MemoryDesc, L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.memory_management import MemoryObj

from .blocks import BlockClient, Job, Queue, memory_at
from .errors import ConfigurationError
from .prometheus import export

__all__ = ["QuarryL2Adapter"]

_LAYOUTS_MAX = 4096
# Far above the number of concurrent requests, because a request whose result is dropped would never end.
_RESULTS_MAX = 65536

_logger = logging.getLogger("quarry_store")


class QuarryL2Adapter(L2AdapterInterface):
    """The class that an adapter of type `plugin` names. `settings` are its `adapter_params`.

    It does not announce stored keys to LMCache's usage accounting, which would only grow: Quarry evicts without notice.
    """

    def __init__(self, settings: Mapping[str, Any], l1_memory_desc: L1MemoryDesc | None = None) -> None:
        super().__init__()
        if l1_memory_desc is None:
            raise ConfigurationError("Quarry needs LMCache's L1 in host memory; a GDS L1 is not supported")
        self._client = BlockClient.from_config({name: value for name, value in settings.items() if name != "salt"})
        export(self._client)
        # The lazy allocator also reserves its final size at once. LMCache closes its adapters before it frees L1.
        self._client.register(memory_at(l1_memory_desc.ptr, l1_memory_desc.size, l1_memory_desc))
        self._names = _Names(_salt(settings))
        self._store_ids = itertools.count()
        self._stores: Queue[tuple[int, L2StoreResult]] = Queue()
        self._lookups = _BitmapTasks()
        self._loads = _BitmapTasks()

    def get_store_event_fd(self) -> int:
        return self._stores.fileno()

    def get_lookup_and_lock_event_fd(self) -> int:
        return self._lookups.fileno()

    def get_load_event_fd(self) -> int:
        return self._loads.fileno()

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        task_id = next(self._store_ids)
        if all(map(self._names.layout, keys, objects)):
            blocks = list(map(_padded, objects))
            job = self._client.store(map(self._names.of, keys, objects), blocks)
            self._stores.submit(job, (task_id, L2StoreResult(True, sum(map(len, blocks)))))
        else:
            # No lookup could find these chunks. The empty job only signals the event fd.
            self._stores.submit(self._client.store([], []), (task_id, L2StoreResult(False, 0)))
        return task_id

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        return {
            task_id: result if all(outcome.ok) else L2StoreResult(False, 0)
            for (task_id, result), outcome in self._stores.drain()
        }

    def submit_lookup_and_lock_task(
        self, keys: list[ObjectKey], group_layout_descs: dict[int, MemoryLayoutDesc]
    ) -> int:
        self._names.record_layouts(keys, group_layout_descs)
        return self._lookups.submit(self._client.lookup(map(self._names.of, keys)))

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        return self._lookups.pop(task_id)

    def submit_unlock(self, keys: list[ObjectKey]) -> None:
        self._client.unlock(map(self._names.of, keys))

    def submit_touch(self, keys: list[ObjectKey]) -> None:
        self._client.touch(map(self._names.of, keys))

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        return self._loads.submit(self._client.load(map(self._names.of, keys, objects), map(_memory, objects)))

    def query_load_result(self, task_id: int) -> Bitmap | None:
        return self._loads.pop(task_id)

    def get_memory_tags(self) -> MemoryTags:
        return MemoryTags(MemorySegment.DRAM, MemoryResidency.REMOTE)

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

    def close(self) -> None:
        self._client.close()


class _Names:
    """Adds the shapes and dtypes of a chunk to its `ObjectKey`, which lacks them.

    Unlocks and serialized chunks carry no layout, so they use that of the latest lookup. Like LMCache's L1, this
    assumes that a server has one layout per model at a time. A lock that spans a change ends after `lock_ttl`.
    """

    def __init__(self, salt: str) -> None:
        self._salt = [salt] if salt else []
        # Only the prefetch thread writes it.
        self._layouts: OrderedDict[tuple[str, int, int], str] = OrderedDict()

    def record_layouts(self, keys: list[ObjectKey], layouts: Mapping[int, MemoryLayoutDesc]) -> None:
        for layout_key, group in {_layout_key(key): key.object_group_id for key in keys}.items():
            if group in layouts:
                self._layouts[layout_key] = _describe(layouts[group].shapes, layouts[group].dtypes)
                self._layouts.move_to_end(layout_key)
        while len(self._layouts) > _LAYOUTS_MAX:
            self._layouts.popitem(last=False)

    def layout(self, key: ObjectKey, chunk: MemoryObj | None) -> str | None:
        if chunk is None or _is_serialized(chunk):
            return self._layouts.get(_layout_key(key))
        return _describe(chunk.get_shapes(), chunk.get_dtypes())

    def of(self, key: ObjectKey, chunk: MemoryObj | None = None) -> str:
        layout = self.layout(key, chunk)
        return json.dumps(["lmcache", *_layout_key(key), layout, key.cache_salt, key.chunk_hash.hex(), *self._salt])


class _BitmapTasks:
    """Lookups or loads, whose results LMCache collects one by one."""

    def __init__(self) -> None:
        self._ids = itertools.count()
        self._queue: Queue[int] = Queue()
        self._lock = threading.Lock()
        self._results: OrderedDict[int, Bitmap] = OrderedDict()

    def fileno(self) -> int:
        return self._queue.fileno()

    def submit(self, job: Job) -> int:
        task_id = next(self._ids)
        self._queue.submit(job, task_id)
        return task_id

    def pop(self, task_id: int) -> Bitmap | None:
        with self._lock:
            for finished, outcome in self._queue.drain():
                self._results[finished] = bitmap = Bitmap(len(outcome.ok))
                bitmap.batched_set([index for index, ok in enumerate(outcome.ok) if ok])
            result = self._results.pop(task_id, None)
            # The prefetch controller abandons the tasks of a request that raised an exception.
            while len(self._results) > _RESULTS_MAX:
                self._results.popitem(last=False)
            return result


def _salt(settings: Mapping[str, Any]) -> str:
    salt = settings.get("salt")
    if salt in (None, ""):
        _logger.warning(
            "LMCache's keys name neither the weights nor vLLM's LoRA adapters, so Quarry would share their blocks. "
            'Set "salt" in adapter_params to the version of the weights, and send the name of the LoRA adapter as '
            '"cache_salt" with each request that uses one.'
        )
        return ""
    return str(salt)


def _layout_key(key: ObjectKey) -> tuple[str, int, int]:
    """The part of a key that determines its layout. The rank includes the world size."""
    return key.model_name, key.kv_rank, key.object_group_id


def _describe(shapes: list[torch.Size], dtypes: list[torch.dtype]) -> str:
    return " ".join(f"{dtype}{list(shape)}" for shape, dtype in zip(shapes, dtypes, strict=True))


def _is_serialized(chunk: MemoryObj) -> bool:
    """Whether the chunk is flat bytes, as a serde produces them."""
    return list(chunk.get_dtypes()) == [torch.uint8] and len(chunk.get_shapes()[0]) == 1


def _memory(chunk: MemoryObj) -> memoryview:
    """The chunk's whole buffer, even if a serde has used only its start."""
    tensors = zip(chunk.get_shapes(), chunk.get_dtypes(), strict=True)
    return memory_at(chunk.data_ptr, sum(shape.numel() * dtype.itemsize for shape, dtype in tensors), chunk)


def _padded(chunk: MemoryObj) -> memoryview:
    """The bytes to store. A load asks for the whole buffer, whose unused end still holds other requests' data."""
    memory, used = _memory(chunk), chunk.get_size()
    if used < len(memory):
        ctypes.memset(chunk.data_ptr + used, 0, len(memory) - used)
    return memory
