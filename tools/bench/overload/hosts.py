"""The host of a team. Its ranks or its engine live in one process there, and each rank has a client of its own."""

import multiprocessing
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import TYPE_CHECKING, Any, TypeVar

from fleet.cluster import CLUSTER_FILE, CREDENTIALS
from fleet.figures import Call, leading
from fleet.network import Network, counters
from fleet.options import MIB
from harness.waits import TIMEOUT

from .callers import Caller, content, enter_and_log
from .teams import Job

if TYPE_CHECKING:
    from quarry_store.blocks import BlockClient

PROMPTS, PROMPT_BLOCKS, BLOCK_BYTES = 12, 8, 512 << 10

T = TypeVar("T")


class TeamHost:
    def __init__(self, network: Network, host: int, is_verbose: bool) -> None:
        network.plug(host)
        self.host = host
        self._process = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        self._run(enter_and_log, host, is_verbose)
        self.pid = self._run(os.getpid)

    def moved_mib(self, is_write: bool) -> float:
        """What its link has carried so far."""
        traffic = counters()[self.host]
        return (traffic.sent if is_write else traffic.received) / MIB

    def _run(self, function: Callable[..., T], *arguments: Any) -> T:
        return self._process.submit(function, *arguments).result(TIMEOUT)


class Ranks(TeamHost):
    def __init__(self, network: Network, host: int, is_verbose: bool, job: Job, namespace: str) -> None:
        super().__init__(network, host, is_verbose)
        self.job, self.namespace = job, namespace
        self._run(_connect_ranks, job, namespace)

    def start(self) -> None:
        """Starts a call in each rank. Each call has an object that no earlier one has used."""
        self._run(_start_calls)

    def wait(self, seconds: float) -> list[Call | None]:
        """Returns the last call of each rank, or None if it still runs after these seconds."""
        return self._run(_wait_for_calls, seconds)


class Engine(TeamHost):
    def __init__(self, network: Network, host: int, is_verbose: bool) -> None:
        """Stores the prompts."""
        super().__init__(network, host, is_verbose)
        self._run(_connect_engine)

    def request(self, number: int) -> tuple[float, float]:
        """Looks a prompt up and loads it. Returns the share of its blocks before the first miss, and the seconds."""
        return self._run(_request, number % PROMPTS)


# The rest runs in the host's process.
_ranks: list[Caller] = []
_threads: list[threading.Thread] = []
_calls: list[Call | None] = []
_engine: "BlockClient"


def _connect_ranks(job: Job, namespace: str) -> None:
    content(0, job.object_mib * MIB)
    _ranks.extend(Caller(job.operation, job.object_mib * MIB, namespace) for _ in range(job.ranks))


def _start_calls() -> None:
    def call(rank: Caller, number: int) -> None:
        _calls[number] = rank.call(number)

    for rank in _ranks:
        _threads.append(threading.Thread(target=call, args=[rank, len(_calls)], daemon=True))
        _calls.append(None)
        _threads[-1].start()


def _wait_for_calls(seconds: float) -> list[Call | None]:
    deadline = time.monotonic() + seconds
    for thread in _threads[-len(_ranks) :]:
        thread.join(max(0, deadline - time.monotonic()))
    return _calls[-len(_ranks) :]


def _prompt(number: int) -> dict[str, memoryview]:
    first = number * PROMPT_BLOCKS
    return {f"block{at}": content(at, BLOCK_BYTES) for at in range(first, first + PROMPT_BLOCKS)}


def _connect_engine() -> None:
    from quarry_store.blocks import BlockClient

    global _engine
    # The engines' adapters set `lease_hits`, and keep the default budget.
    _engine = BlockClient(CLUSTER_FILE, credentials=CREDENTIALS, lease_hits=True)
    for blocks in map(_prompt, range(PROMPTS)):
        outcome = _engine.store(list(blocks), list(blocks.values())).wait()
        assert all(outcome.ok), f"an idle cluster did not store a prompt: {outcome.error!r}"


def _request(number: int) -> tuple[float, float]:
    blocks, began = _prompt(number), time.monotonic()
    keys = list(blocks)
    found = keys[: leading(_engine.lookup(keys).wait().ok)]
    targets = [bytearray(BLOCK_BYTES) for _ in found]
    hits = leading(_engine.load(found, targets).wait().ok) if found else 0
    seconds = time.monotonic() - began
    _engine.unlock(keys)

    for key, target in zip(found[:hits], targets, strict=False):
        assert target == blocks[key], f"{key} came back with other bytes"
    return hits / PROMPT_BLOCKS, seconds
