"""A state whose every element follows from its step, and checks of its checkpoints."""

import functools
import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from quarry_store import Run
from quarry_store.dcp import QuarryWriter, load_latest
from stores import Store

TIMES = int(os.environ.get("QUARRY_ABUSE_TIMES", "1"))
long_form = pytest.mark.skipif(TIMES == 1, reason="the long form sets QUARRY_ABUSE_TIMES")


@functools.cache
def mesh() -> Any:
    return init_device_mesh("cpu", (dist.get_world_size(),))


def state(step: int, dimension: int = 0) -> dict[str, Any]:
    """In a group, `sharded` is split along `dimension`. `replicated` is longer than a page."""
    sharded = torch.arange(501 * 302, dtype=torch.int32).reshape(501, 302) + step
    if dist.is_initialized():
        sharded = distribute_tensor(sharded, mesh(), [Shard(dimension)], src_data_rank=None)
    return {"sharded": sharded, "replicated": torch.arange(1_100_000, dtype=torch.int32) * 3 + step, "step": step}


def check(found: dict[str, Any], step: int, dimension: int = 0) -> None:
    expected = state(step, dimension)
    assert found["step"] == step
    for name in ("sharded", "replicated"):
        assert torch.equal(*(getattr(it[name], "_local_tensor", it[name]) for it in (found, expected))), name


def save(run: Run, step: int, options: dict[str, Any] | None = None) -> None:
    dcp.save(state(step), storage_writer=QuarryWriter(run, step, **options or {}))


def check_latest(run: Run, dimension: int = 0) -> int | None:
    """Loads the newest checkpoint, compares it, and returns its step."""
    found = state(-1, dimension)
    step = load_latest(found, run)
    check(found, -1 if step is None else step, dimension)
    return step


def check_with_stock_torch(store: Store, names: list[str], step: int) -> None:
    """Loads a copy of the origin's objects `names` with torch's own reader."""
    with TemporaryDirectory() as folder:
        for name in names:
            Path(folder, Path(name).name).write_bytes(store.get(name))
        assert b"quarry_store" not in Path(folder, ".metadata").read_bytes()
        dcp.load(found := state(-1), checkpoint_id=folder)
    check(found, step)
