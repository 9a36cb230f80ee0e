"""Saves: each rank streams its items into one object, and the coordinator then puts `.metadata`.

The coordinator here is the rank that torch chooses to lead a save. Torch calls `set_up_storage_writer`,
`prepare_local_plan` and `write_data` on every rank, but `prepare_global_plan` and `finish` only on the coordinator.
"""

import io
import os
import pickle
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.distributed.checkpoint import DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.metadata import Metadata, StorageMeta
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner
from torch.distributed.checkpoint.staging import AsyncStager
from torch.distributed.checkpoint.storage import StorageWriter, WriteResult

from .._checkpoints.background import log_failed_save
from .._checkpoints.folder import TIMEOUT, Folder, put_options
from .._checkpoints.saves import shard_name
from .._objects.handles import Objects
from .._objects.options import UPLOAD_TIMEOUT, Seconds, ttl_seconds
from .._objects.run import Run
from ..errors import InvalidArgumentError, NoSpaceError, QuarryError
from . import _format
from ._shard import Shard
from ._storage import FolderStorage, finished, has_methods_of

_FORMAT_VERSION = "1.0.0"
_ARCHIVE_BYTES = 2 << 10
"""Roughly what an archive adds to a tensor's elements."""


class QuarryWriter(FolderStorage, StorageWriter, AsyncStager):
    """Saves a step of a `Run`, or a folder of `Objects`. A folder that has a checkpoint is refused.

    Pass it to `dcp.save` or `dcp.async_save` as `storage_writer`. `name` is the step, or the folder's key.

    The save returns when the cluster has fsynced it. The upload follows, with `.metadata` last.

    `dcp.async_save` copies the state to host memory, which the client keeps for the next save with any writer.

    Options:
        persist_every: uploads only the steps that are multiples of it.
        ttl: removes each of the other steps after this many seconds; by default the namespace's TTL.
        copies: 1 to 3; by default the namespace's.
        timeout: seconds for each step of a transfer.
    """

    # The copy has ended when `stage` returns.
    _synchronize_after_execute = False

    def __init__(
        self,
        store: Run | Objects,
        name: int | str,
        /,
        *,
        persist_every: int | None = None,
        ttl: Seconds | None = None,
        copies: int | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        self._folder = Folder.of(store, name, timeout)
        self._options = put_options(self._folder, name, persist_every, ttl_seconds(ttl), copies)
        self._save_id = str(uuid.uuid4())
        self._rank = 0
        self._began = 0.0

    def wait_for_origin(self, timeout: float = UPLOAD_TIMEOUT) -> None:
        """Waits until the origin has the whole checkpoint. Any rank may call it once the save has returned.

        Raises `UploadTimeoutError` while the upload continues, and `UploadError` if it failed or is ruled out.
        """
        self._folder.wait_for_origin(timeout)

    def stage(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        # Only `async_save` needs the stager of torch 2.9.
        from ._staging import stage

        return stage(self._folder.objects._link, state_dict)

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        folder = self._folder.moved(checkpoint_id) if checkpoint_id else self._folder
        if folder != self._folder and "upload" in self._options:
            raise InvalidArgumentError("with persist_every, each step needs its own writer: leave checkpoint_id out")
        self._folder = folder
        self._save_id = str(uuid.uuid4())

    def storage_meta(self) -> StorageMeta:
        return StorageMeta(checkpoint_id=self.checkpoint_id, save_id=self._save_id)

    # Torch passes the rank only to a parameter that is named `kwargs`.
    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise InvalidArgumentError(
                "use_collectives=False is not supported: no rank would know that a save is whole"
            )
        self._rank = kwargs.get("rank", 0)
        # No rank writes before this returns. A later refusal would leave a planner with half of its cache filled.
        if is_coordinator:
            with self._reported():
                self._folder.check_free()

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        self._began = time.monotonic()
        return plans

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Any:
        if not plan.items:
            return finished([])
        with self._reported():
            try:
                return finished(self._write_shard(plan.items, planner))
            except NoSpaceError:
                if not self._folder.remove_other_leftovers():
                    raise
            return finished(self._write_shard(plan.items, planner))

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        metadata.version = _FORMAT_VERSION
        metadata.storage_meta = self.storage_meta()
        # `_write_shard` gives each result a pair: the item's place in its file, and the stat of that file.
        metadata.storage_data = {result.index: result.storage_data[0] for shard in results for result in shard}
        shards = [shard[0].storage_data[1] for shard in results if shard]
        with self._reported():
            self._folder.commit(pickle.dumps(metadata), shards, self._options, time.monotonic() - self._began)

    @contextmanager
    def _reported(self) -> Iterator[None]:
        try:
            yield
        except QuarryError as error:
            log_failed_save(self.checkpoint_id, error)
            raise

    def _write_shard(self, items: list[Any], planner: SavePlanner) -> list[WriteResult]:
        # The name does not come from the plan, which a planner may cache from an earlier save.
        name = shard_name(f"__{self._rank}_0")
        options = self._options.copy()
        options["expected_length"] = sum(_element_bytes(item) + _ARCHIVE_BYTES for item in items)
        # Any other planner may reuse a tensor's memory for the next item.
        is_stable = has_methods_of(planner, DefaultSavePlanner, "resolve_data", "lookup_object", "transform_object")
        with Shard(self._folder, name, options) as file:
            infos = [_write_item(file, name, planner.resolve_data(item), is_stable) for item in items]
            stat = file.finish()
        pairs = zip(items, infos, strict=True)
        return [WriteResult(item.index, info.length, (info, stat)) for item, info in pairs]


def _element_bytes(item: Any) -> int:
    data = item.tensor_data
    return int(data.chunk.sizes.numel() * data.properties.dtype.itemsize) if data else 0


def _write_item(file: Shard, name: str, data: Any, is_stable: bool) -> Any:
    """Appends bytes, or a tensor in the format of `torch.save`. Returns their place in the file."""
    info = _StorageInfo(name, file.size, 0)
    if isinstance(data, io.BytesIO):
        file.write(memoryview(data.getvalue()))
    elif _format.is_dense(tensor := data.detach()) and tensor.numel():
        head, tail = _format.edges(tensor.dtype, tuple(tensor.shape))
        file.write(memoryview(head))
        file.write_elements(tensor, is_stable=is_stable)
        file.write(memoryview(tail))
        # A plain tuple, so that the metadata loads without this package.
        setattr(info, _format.ELEMENTS_ATTRIBUTE, (len(head), tensor.dtype, tuple(tensor.shape)))
    else:
        archive = io.BytesIO()
        torch.save(tensor.to("cpu", copy=True), archive)
        file.write(archive.getbuffer())
    info.length = file.size - info.offset
    return info
