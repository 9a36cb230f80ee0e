"""Saving checkpoints from a device, and loading them into it."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from device_tensors import Tensors, assert_equal, cast, large, overwrite, state, strided_zeros, zeros
from quarry_store import Run
from quarry_store.dcp import QuarryReader, QuarryWriter

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

TIMEOUT = 60


def load(run: Run, step: int, targets: Tensors) -> Tensors:
    dcp.load(targets, storage_reader=QuarryReader(run, step))
    return targets


@pytest.mark.usefixtures("group")
def test_a_load_fills_dense_and_strided_tensors_of_any_type(run: Run, device: str) -> None:
    dcp.save(saved := state(1, device), storage_writer=QuarryWriter(run, 1))
    for expected in (saved, cast(saved, torch.bfloat16), cast(saved, torch.float64)):
        assert_equal(load(run, 1, zeros(expected)), expected)
        assert_equal(load(run, 1, strided_zeros(expected)), expected)


@pytest.mark.usefixtures("group")
@pytest.mark.parametrize("waits", [True, False], ids=["in turn", "overlapping"])
def test_each_async_save_has_the_values_at_its_call(run: Run, device: str, waits: bool) -> None:
    model, futures = state(0, device), []
    for step in (1, 2):
        for name, tensor in state(10 * step, device).items():
            model[name].copy_(tensor)
        # Torch needs a backend for the CPU here. Overlapping saves would mix their collectives in one group.
        group = dist.new_group(backend="gloo") if dist.is_initialized() else None
        futures.append(dcp.async_save(model, storage_writer=QuarryWriter(run, step), process_group=group))
        overwrite(model)
        if waits:
            futures[-1].result(TIMEOUT)

    for step, future in enumerate(futures, 1):
        future.result(TIMEOUT)
        assert_equal(load(run, step, zeros(model)), state(10 * step, device))


def test_a_large_tensor_moves_in_pieces(run: Run, device: str) -> None:
    saved = {"w": large(1, device).T}
    dcp.save(saved, storage_writer=QuarryWriter(run, 1))
    assert_equal(load(run, 1, zeros(saved)), saved)
    widened = cast(saved, torch.float32)
    assert_equal(load(run, 1, strided_zeros(widened)), widened)
