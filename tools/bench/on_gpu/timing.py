"""Times calls that move tensors, and the plain copy that bounds them."""

import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from host_memory import Peak

from .report import note_rounds

Tensors = Mapping[str, Any]
PINNED = "one pinned copy"


@dataclass(frozen=True)
class Measured:
    seconds: float
    """The best round after the first, which allocates memory."""
    host_bytes: int
    """The most that this process's memory has grown in the first round."""


def time_rounds(
    subject: str, call: Callable[[], object], rounds: int, finish: Callable[[], object] = lambda: None
) -> Measured:
    """A round ends when the device is idle. `finish` then waits for the work in the background, which is not timed."""
    with Peak(os.getpid()) as memory:
        seconds = [_time(call)]
        finish()
    host_bytes = memory.growth()
    for _ in range(rounds - 1):
        seconds.append(_time(call))
        finish()
    note_rounds(subject, seconds)
    return Measured(min(seconds[1:]), host_bytes)


def pinned_copy_seconds(tensors: Tensors, *, to_host: bool) -> float:
    """All tensors pass through one buffer, which spares the memory and is no faster. A copy to them overwrites them."""
    import torch

    largest = max(tensors.values(), key=lambda it: it.numel())
    buffer = torch.zeros(largest.numel(), dtype=largest.dtype, pin_memory=largest.is_cuda)

    def copy() -> None:
        for tensor in tensors.values():
            host = buffer[: tensor.numel()].view(tensor.shape)
            source, target = (tensor, host) if to_host else (host, tensor)
            target.copy_(source, non_blocking=True)

    return time_rounds(f"{PINNED} {'to' if to_host else 'from'} the host", copy, rounds=3).seconds


def check_equal(found: Tensors, expected: Tensors) -> None:
    if differing := [name for name, it in expected.items() if not it.equal(found[name])]:
        raise RuntimeError(f"{len(differing)} tensors have wrong bytes, such as {differing[0]}")


def _time(call: Callable[[], object]) -> float:
    _wait_for_device()
    began = time.perf_counter()
    call()
    _wait_for_device()
    return time.perf_counter() - began


def _wait_for_device() -> None:
    import torch

    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
