"""Ranks of a gloo group. They are forked from one process that has imported torch, which takes seconds."""

import faulthandler
import multiprocessing
import os
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from tempfile import TemporaryDirectory
from typing import Any, Self

TIMEOUT = 240
_PRELOADED = ["pytest", "quarry_store.dcp", "torch._dynamo", "torch.distributed.fsdp"]


@dataclass
class Failure:
    """An exception in a rank, or its death."""

    text: str


class Group:
    """Processes that run the functions they are sent. Unless `joined`, they only get the variables of torchrun."""

    def __init__(self, size: int, *, joined: bool = True, **environment: str) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(_PRELOADED)
        self._folder = TemporaryDirectory()
        store = f"file://{self._folder.name}/store" if joined else None
        environment |= {"MASTER_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "WORLD_SIZE": str(size)}
        self._pipes = []
        self.processes = []
        for rank in range(size):
            ours, theirs = context.Pipe()
            own = environment | {"RANK": str(rank), "LOCAL_RANK": str(rank), "LOCAL_WORLD_SIZE": str(size)}
            self.processes.append(context.Process(target=_serve, args=(theirs, own, store)))
            self.processes[-1].start()
            theirs.close()
            self._pipes.append(ours)

    def start(self, function: Callable[..., object], *arguments: object) -> None:
        for pipe in self._pipes:
            pipe.send((function, arguments))

    def outcomes(self) -> list[Any]:
        """Waits for each rank's result or `Failure`."""
        deadline = time.monotonic() + TIMEOUT
        outcomes = []
        for pipe in self._pipes:
            assert pipe.poll(max(0, deadline - time.monotonic())), f"a rank is still busy after {TIMEOUT} s"
            try:
                outcomes.append(pipe.recv())
            except (EOFError, ConnectionError):
                outcomes.append(Failure("the rank died"))
        return outcomes

    def run(self, function: Callable[..., object], *arguments: object) -> list[Any]:
        self.start(function, *arguments)
        outcomes = self.outcomes()
        failures = [outcome.text for outcome in outcomes if isinstance(outcome, Failure)]
        assert not failures, "\n".join(failures)
        return outcomes

    def fail(self, function: Callable[..., object], *arguments: object) -> list[str]:
        """Returns the error of each rank."""
        self.start(function, *arguments)
        outcomes = self.outcomes()
        assert all(isinstance(outcome, Failure) for outcome in outcomes), outcomes
        return [outcome.text for outcome in outcomes]

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        for process, pipe in zip(self.processes, self._pipes, strict=True):
            process.join()
            pipe.close()
        self._folder.cleanup()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _serve(pipe: Connection, environment: dict[str, str], store: str | None) -> None:
    import torch

    faulthandler.enable()
    os.environ.update(environment)
    torch.set_num_threads(1)
    if store:
        rank, size = int(environment["RANK"]), int(environment["WORLD_SIZE"])
        torch.distributed.init_process_group("gloo", store, timedelta(seconds=TIMEOUT), size, rank)
    while True:
        try:
            function, arguments = pipe.recv()
        except EOFError:
            return
        try:
            pipe.send(function(*arguments))
        # Torch's `CheckpointException` is no `Exception`.
        except BaseException:
            pipe.send(Failure(traceback.format_exc()))
