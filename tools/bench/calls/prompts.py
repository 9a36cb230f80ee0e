"""The calls that an engine makes for one prompt, in Quarry and in the stores that it is compared with.

Quarry is set and called as by its adapters: SGLang's for blocks with a group, and otherwise vLLM's. It hashes its keys
within the timed calls. The others get one key per buffer, as SGLang gives them.
"""

import argparse
import hashlib
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

from calls.contenders import Mooncake, Redis
from harness.command_line import print_row
from harness.mooncake import has_mooncake
from harness.paths import PathCheck, local_path
from harness.processes import cpu_clock
from harness.quarry import NAMESPACE
from harness.redis import has_redis
from quarry_store.blocks import BlockClient, BlockKey

# With a hash of 64 digits, these give keys as long as the adapters' own.
SGLANG_PREFIX = "sglang".ljust(416, "/")
VLLM_PREFIX = "vllm".ljust(9, "/")


class Shape(NamedTuple):
    blocks: int
    buffers: int
    buffer_bytes: int
    group: str | None = None

    @property
    def bytes(self) -> int:
        return self.blocks * self.buffers * self.buffer_bytes

    def hashes(self, prompt: object) -> list[str]:
        return [hashlib.sha256(f"{prompt}/{block}".encode()).hexdigest() for block in range(self.blocks)]

    def within(self, pool: Any) -> Any:
        """The start of an array of bytes, as blocks of buffers."""
        return pool.reshape(-1)[: self.bytes].reshape(self[:3])


class Quarry:
    """Two engines, of which one loads what the other stores."""

    def __init__(self, cleanup: ExitStack, file: Path, source: Any, target: Any, is_local: bool = False) -> None:
        with local_path(is_allowed=is_local):
            clients = (BlockClient(file, NAMESPACE, budget=10, lease_hits=True) for _ in range(2))
            self.writer, self.reader = map(cleanup.enter_context, clients)
            # A client connects in the background, and must have done so within this block.
            for client in (self.writer, self.reader):
                client.lookup(["absent"]).wait()
        self.writer.register(source)
        self.reader.register(target)
        self._checks = [(client, PathCheck(is_local)) for client in (self.writer, self.reader)]

    def check_path(self, shape: Shape) -> None:
        for client, path in self._checks:
            stats = client.stats().connection
            assert stats
            path.check(stats, shape.bytes)

    def prompt(self, hashes: list[str], shape: Shape, source: Any, target: Any) -> "QuarryPrompt":
        return QuarryPrompt(self, hashes, shape.group, source, target)


class QuarryPrompt:
    """Each call returns the number of blocks that it has found, stored or loaded."""

    def __init__(self, store: Quarry, hashes: list[str], group: str | None, source: Any, target: Any) -> None:
        self._writer, self._reader = store.writer, store.reader
        self._hashes, self._group = hashes, group
        self._sources, self._targets = ([list(block) for block in pool] for pool in (source, target))
        self._locked: Sequence[BlockKey | str] = []

    def look_up(self) -> int:
        self._locked = self._keys()
        return sum(self._reader.lookup(self._locked).wait().ok)

    def load(self) -> int:
        loaded = sum(self._reader.load(self._keys(), self._targets).wait().ok)
        self.unlock()
        return loaded

    def unlock(self) -> None:
        self._reader.unlock(self._locked)

    def look_up_as_writer(self) -> int:
        return sum(self._writer.lookup(self._keys()).wait().ok)

    def store(self) -> int:
        return sum(self._writer.store(self._keys(), self._sources).wait().ok)

    # Every store of Quarry leaves out the blocks that exist.
    store_if_absent = store

    def _keys(self) -> Sequence[BlockKey | str]:
        if self._group is None:
            return [VLLM_PREFIX + it for it in self._hashes]
        return self._reader.keys(SGLANG_PREFIX, self._hashes, group=self._group)


class Rival(NamedTuple):
    store: Mooncake | Redis

    def prompt(self, hashes: list[str], shape: Shape, source: Any, target: Any) -> "RivalPrompt":
        return RivalPrompt(self.store, hashes, shape, source, target)


class RivalPrompt:
    """The calls of a `QuarryPrompt`."""

    def __init__(self, store: Mooncake | Redis, hashes: list[str], shape: Shape, source: Any, target: Any) -> None:
        self._store, self._shape = store, shape
        self._names = [f"{block}/{number}" for block in hashes for number in range(shape.buffers)]
        self._sources = store.buffers(source.reshape(len(self._names), -1))
        self._targets = store.targets(target.reshape(len(self._names), -1))

    def look_up(self) -> int:
        return self._store.exist(self._names) // self._shape.buffers

    def load(self) -> int:
        return sum(self._store.get_into(self._names, self._targets, self._shape.buffer_bytes)) // self._shape.buffers

    def unlock(self) -> None:
        """These stores have no locks."""

    look_up_as_writer = look_up

    def store(self) -> int:
        return self._store.offer(self._names, self._sources, self._shape.buffer_bytes) // self._shape.buffers

    def store_if_absent(self) -> int:
        """SGLang's backend for Mooncake first asks which keys exist."""
        assert self.look_up() == 0
        return self.store()


class Cluster(NamedTuple):
    """A running store. Its address is that of Mooncake's master, or else Quarry's cluster file."""

    name: str
    address: str
    copies: int

    def connect(self, cleanup: ExitStack, pools: tuple[Any, Any]) -> Quarry | Rival:
        if self.name != "mooncake":
            return Quarry(cleanup, Path(self.address), *pools)
        mooncake = Mooncake(self.address, *pools, copies=self.copies)
        cleanup.callback(mooncake.store.close)
        return Rival(mooncake)

    def index_clock(self) -> Callable[[], float]:
        """Returns a clock of the CPU seconds of all meta nodes, or of the master."""
        if self.name == "mooncake":
            mark = f"--rpc_port={self.address.rpartition(':')[2]}"
        else:
            mark = f"{Path(self.address).parent}/meta-"

        clocks = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                if mark.encode() in (process / "cmdline").read_bytes():
                    clocks.append(cpu_clock(int(process.name)))
        assert clocks, f"no process has {mark} in its command"
        return lambda: sum(map(time.clock_gettime, clocks))


def timed(call: Callable[[], int], expected: int) -> float:
    began = time.perf_counter()
    found = call()
    seconds = time.perf_counter() - began
    assert found == expected, f"{found} blocks, not {expected}"
    return seconds


def add_store_options(parser: argparse.ArgumentParser, stores: list[str]) -> None:
    is_installed = {"mooncake": has_mooncake(), "redis": has_redis()}
    installed = [name for name in stores if is_installed.get(name.partition("-")[0], True)]
    parser.add_argument("--stores", nargs="+", choices=installed, default=installed)


def print_table(figures: dict[str, dict[str, float]]) -> None:
    """Prints each figure for each store, and Quarry's also as a multiple of Mooncake's."""
    stores = next(iter(figures.values()))
    compared = [name for name in stores if name.startswith("quarry") and "mooncake" in stores]
    print_row("figure", *stores, *(f"{name} ÷ mooncake" for name in compared))
    print_row("---", *["---:"] * (len(stores) + len(compared)))
    for figure, values in figures.items():
        ratios = [f"{values[name] / values['mooncake']:.2f}" for name in compared]
        print_row(figure, *(f"{it:.0f}" for it in values.values()), *ratios)
