"""Loads of checkpoints in torch's format, whichever writer saved them.

On every rank, torch calls `read_metadata`, `set_up_storage_reader` and `prepare_local_plan`. One rank then sees all
plans in `prepare_global_plan`, and each fills its tensors in `read_data`.
"""

import os
import pickle
import uuid
from dataclasses import replace
from typing import Any

import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import Metadata, StorageMeta
from torch.distributed.checkpoint.planner import LoadPlan, LoadPlanner
from torch.distributed.checkpoint.storage import StorageReader

from .._checkpoints.folder import METADATA, TIMEOUT, Folder
from .._core.calls import complete, step
from .._core.ranks import Ranks
from .._native import Rules
from .._objects.handles import Objects
from .._objects.run import Checkpoint, Run
from ..errors import ConflictError, ObjectNotFoundError
from ._arena import arena
from ._load import Load
from ._scatter import Scatter
from ._storage import FolderStorage, finished


class QuarryReader(FolderStorage, StorageReader):
    """Loads a step or a `Checkpoint` of a `Run`, or a folder of `Objects`, from the cluster or else from the origin.

    Pass it to `dcp.load` as `storage_reader`. `name` is the step or `Checkpoint`, or the folder's key.

    `timeout` bounds each step of a transfer, in seconds. As with torch's own reader, a checkpoint can run any code.
    """

    def __init__(self, store: Run | Objects, name: int | str | Checkpoint, /, *, timeout: float = TIMEOUT) -> None:
        self._folder = Folder.of(store, name, timeout)
        self._infos: dict[Any, Any] = {}
        self._save_id: str | None = None

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id:
            self._folder = self._folder.moved(checkpoint_id)

    def read_metadata(self) -> Metadata:
        data = self._folder.objects.get(self._folder.key(METADATA), timeout=self._folder.timeout)
        if data is None:
            raise ObjectNotFoundError(f"{self.checkpoint_id} has no complete checkpoint: {METADATA} is missing")
        metadata = pickle.loads(data)
        metadata.storage_meta = getattr(metadata, "storage_meta", None) or StorageMeta()
        metadata.storage_meta.load_id = str(uuid.uuid4())
        return metadata

    def set_up_storage_reader(self, metadata: Metadata, is_coordinator: bool) -> None:
        self._infos = metadata.storage_data
        self._save_id = metadata.storage_meta.save_id

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return replace(plan, storage_data=(self.checkpoint_id, self._save_id))

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        # Ranks that each ask for the latest step can get different ones, and would then mix two models.
        if len(saves := {plan.storage_data for plan in plans}) > 1:
            found = ", ".join(sorted(url for url, _ in saves))
            raise ConflictError(f"the ranks load different checkpoints ({found}): let one choose, as load_latest does")

        objects = self._folder.objects._with(timeout=self._folder.timeout)
        if fault := complete(step(Rules.find_replaced_part(objects, self._folder.key(METADATA)))):
            raise ConflictError(f"{self.checkpoint_id} is unavailable: {fault}")
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Any:
        with arena(self._folder.objects._link) as memory, Scatter(self._folder) as scatter:
            Load(scatter, memory, self._infos, planner).run(plan.items)
        return finished(None)


def load_latest(
    state_dict: dict[str, Any],
    run: Run,
    *,
    planner: LoadPlanner | None = None,
    process_group: Any = None,
    strict: bool = True,
    timeout: float = TIMEOUT,
) -> int | None:
    """Loads the newest checkpoint of `run` in place and returns its step, or `None` if there is none.

    All ranks must call it. The first one chooses the step, and warns if it passes over a later one. If the run has
    saves and all are broken or in another layout, this raises `LostError`; without `strict` it warns and returns
    `None`.
    """
    ranks = Ranks(process_group)
    latest = ranks.on_first(lambda: run.latest(strict=strict, timeout=timeout))
    if latest is None:
        return None
    reader = QuarryReader(run, latest, timeout=timeout)
    no_dist = not ranks.is_distributed
    dcp.load(state_dict, storage_reader=reader, planner=planner, process_group=process_group, no_dist=no_dist)
    return latest.step
