#!/usr/bin/env python3
"""Eight ranks save and load a sharded checkpoint with PyTorch's DCP on slow disks, beside an engine's traffic.

It fails unless every tensor comes back, and nine tenths of the engine's calls succeed. All clients have their default
settings. The needs are those of `sweep.py`, and torch.
"""

import argparse
import json
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Any

from fleet import sandbox
from fleet.cluster import OBJECTS
from fleet.disks import disk_bytes
from fleet.options import MIB, OBJECT_COPIES, Options
from harness.command_line import folder, positive
from harness.waits import TIMEOUT
from overload.cell import STORED_MIN
from overload.rig import Rig, connect, engine_traffic

RANKS, TENSORS, SHARD_MIB = 8, 8, 8


def run_rank(rank: int) -> tuple[float, float]:
    """Returns the seconds of the save and of the load."""
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed.tensor import DTensor, Shard

    from quarry_store import Run
    from quarry_store.dcp import QuarryReader, QuarryWriter

    os.setsid()
    dist.init_process_group("gloo", init_method=Path("ranks").resolve().as_uri(), rank=rank, world_size=RANKS)
    mesh, run = dist.init_device_mesh("cpu", (RANKS,)), Run(connect().objects(OBJECTS), "training")

    def shard(tensor: int) -> Any:
        """No number occurs twice in the checkpoint."""
        length = SHARD_MIB * MIB // 4
        first = (tensor * RANKS + rank) * length
        return torch.arange(first, first + length, dtype=torch.int32)

    state = {f"layer{it}": DTensor.from_local(shard(it), mesh, [Shard(0)]) for it in range(TENSORS)}
    dist.barrier()
    began = time.monotonic()
    dcp.save(state, storage_writer=QuarryWriter(run, 1))
    save_seconds = time.monotonic() - began

    for tensor in state.values():
        tensor.to_local().fill_(-1)
    began = time.monotonic()
    dcp.load(state, storage_reader=QuarryReader(run, 1))
    load_seconds = time.monotonic() - began

    for it in range(TENSORS):
        assert torch.equal(state[f"layer{it}"].to_local(), shard(it)), f"rank {rank} loaded a wrong layer{it}"
    return save_seconds, load_seconds


def benchmark(args: argparse.Namespace) -> int:
    rig = Rig(args.dir)
    rig.slow_down("disks", args.mib_s)
    read_at_start = disk_bytes(rig.pids(), is_write=False)

    # The ranks are forks of one process, which imports torch for all of them.
    os.environ.update(GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1", TMPDIR=os.getcwd())
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch.distributed.checkpoint", "torch.distributed.tensor"])
    ranks = ProcessPoolExecutor(RANKS, context)
    jobs = [ranks.submit(run_rank, rank) for rank in range(RANKS)]
    with engine_traffic() as engine:
        saves, loads = zip(*(job.result() for job in as_completed(jobs, TIMEOUT)), strict=True)

    mib = RANKS * TENSORS * SHARD_MIB
    figures = {
        "save_s": max(saves),
        "save_of_disks": mib * OBJECT_COPIES / max(saves) / args.mib_s,
        "written_per_byte": disk_bytes(rig.pids(), is_write=True) / (mib * MIB),
        "load_s": max(loads),
        "load_of_disks": mib / max(loads) / args.mib_s,
        "read_per_byte": (disk_bytes(rig.pids(), is_write=False) - read_at_start) / (mib * MIB),
        **{f"blocks_{name}": share for name, share in engine.shares().items()},
    }
    print(json.dumps({name: round(value, 2) for name, value in figures.items()}))
    assert min(engine.shares().values()) >= STORED_MIN, f"too many of the engine's calls failed: {engine}"
    return 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib-s", type=positive, default=24, help="MiB/s of the three disks together [default: 24]")
    parser.add_argument("--dir", type=folder, default=Options.dir, help="a folder on a disk [default: %(default)s]")
    args = parser.parse_args()
    sandbox.run(lambda: benchmark(args))


if __name__ == "__main__":
    main()
