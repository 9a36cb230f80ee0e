"""A trainer saves from the device in the background."""

import warnings
from contextlib import ExitStack
from itertools import count
from typing import Any

from quarry_store import Run

from .files import SEED
from .report import Report, compare, mebibytes, milliseconds
from .setup import Setup
from .timing import PINNED, check_equal, pinned_copy_seconds, time_rounds

# Each save must reach the disk before the next one, so the whole model would take minutes.
RANKS = 4
SAVE_SECONDS = 90


def measure(setup: Setup, _report: Report, cleanup: ExitStack) -> None:
    import torch.distributed.checkpoint as dcp

    from quarry_store.dcp import QuarryReader, QuarryWriter

    warnings.filterwarnings("ignore", "torch.distributed is disabled")
    model = setup.size.model
    state = {name: it.chunk(RANKS)[0].clone() for name, it in model.weights(SEED, setup.size.device).items()}
    size = sum(it.nbytes for it in state.values())
    client = setup.start_cluster(cleanup, "checkpoints", size / 2)
    run, steps = Run(client.create_objects("runs", origin=None, copies=1), "run"), count(1)
    pinned = pinned_copy_seconds(state, to_host=True)
    saving: list[Any] = []

    def save() -> None:
        saving.append(dcp.async_save(state, storage_writer=QuarryWriter(run, next(steps))))

    saved = time_rounds("async_save", save, 2, lambda: saving.pop().result(SAVE_SECONDS))
    figure = f"a trainer's wait in `dcp.async_save`, on one of {RANKS} ranks"
    compare(figure, milliseconds, saved.seconds, PINNED, pinned, "at most 1.3")
    compare("host memory of `dcp.async_save`", mebibytes, saved.host_bytes, "its tensors", size, "at most 1.05")

    loaded = {name: it.new_zeros(it.shape) for name, it in state.items()}
    dcp.load(loaded, storage_reader=QuarryReader(run, 2))
    check_equal(loaded, state)
