"""The stores of `replay.py`, behind the calls that an inference engine makes."""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from harness.mooncake import join_mooncake, start_master
from harness.network import LOOPBACK
from harness.processes import Host
from harness.redis import start_server
from harness.waits import TIMEOUT

from .cluster import CLUSTER_FILE, CREDENTIALS
from .network import PORT

# With a long budget, a busy machine causes no misses.
BUDGET_SECONDS = 30


class Engine(Protocol):
    """A block is an array of bytes. Each result says which keys succeeded."""

    def lookup(self, keys: list[str]) -> list[bool]: ...
    def load(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]: ...
    def unlock(self, keys: Iterable[str]) -> None: ...
    def store(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]: ...


class Quarry:
    def __init__(self, target: Any, parts: int, budget: float = BUDGET_SECONDS) -> None:
        from quarry_store.blocks import BlockClient

        self.client = BlockClient(CLUSTER_FILE, credentials=CREDENTIALS, budget=budget, lease_hits=True)
        self.parts = parts
        self.client.register(target)

    def lookup(self, keys: list[str]) -> list[bool]:
        return list(self.client.lookup(keys).wait().ok)

    def load(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]:
        return list(self.client.load(keys, [np.array_split(it, self.parts) for it in blocks]).wait().ok)

    def unlock(self, keys: Iterable[str]) -> None:
        self.client.unlock(keys)

    def store(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]:
        return list(self.client.store(keys, [np.array_split(it, self.parts) for it in blocks]).wait().ok)


class Mooncake:
    """Its eviction ignores who wrote a value, so one client, which also lends the memory, stands for all engines."""

    def __init__(self, memory_bytes: int, lease_ms: int, *pools: Any, disk_bytes: int = 0) -> None:
        os.environ["MC_TCP_BIND_ADDRESS"] = LOOPBACK
        offload = self._offload(disk_bytes) if disk_bytes else {}
        master = start_master(_own_host(), PORT, f"--enable_offload={bool(offload)}".lower(), lease_ms=lease_ms)
        self.client = join_mooncake(master, memory_bytes, buffer_bytes=1 << 20, **offload)
        assert all(self.client.register_buffer(pool.ctypes.data, pool.nbytes) == 0 for pool in pools)

    def lookup(self, keys: list[str]) -> list[bool]:
        return [it == 1 for it in self.client.batch_is_exist(keys)]

    def load(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]:
        return [it > 0 for it in self.client.batch_get_into(keys, *self._spans(blocks))]

    def unlock(self, keys: Iterable[str]) -> None:
        pass

    def store(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]:
        return [it == 0 for it in self.client.batch_put_from(keys, *self._spans(blocks))]

    @staticmethod
    def _offload(disk_bytes: int) -> dict[str, Any]:
        """Configures the SSD tier, and returns its arguments of `setup`."""
        settings = {
            "TOTAL_SIZE_LIMIT_BYTES": 2 * disk_bytes,
            "BUCKET_MAX_TOTAL_SIZE": disk_bytes,
            # On the trace of conversations, this gives slightly more hits than "lru".
            "BUCKET_EVICTION_POLICY": "fifo",
            # It writes once per heartbeat, and the default of 10 s is too long for a replay that runs faster than time.
            "HEARTBEAT_INTERVAL_SECONDS": 1,
        }
        os.environ.update({f"MOONCAKE_OFFLOAD_{name}": str(value) for name, value in settings.items()})
        os.mkdir("offload")
        return {"enable_ssd_offload": True, "ssd_offload_path": os.path.abspath("offload")}

    @staticmethod
    def _spans(blocks: Sequence[Any]) -> tuple[list[int], list[int]]:
        return [it.ctypes.data for it in blocks], [it.nbytes for it in blocks]


class Redis:
    def __init__(self, memory_bytes: int) -> None:
        import redis

        start_server(_own_host(), PORT, memory_bytes=memory_bytes)
        self.pipeline = redis.Redis(LOOPBACK, PORT, socket_timeout=TIMEOUT).pipeline(transaction=False)

    def lookup(self, keys: list[str]) -> list[bool]:
        for key in keys:
            self.pipeline.exists(key)
        return [bool(it) for it in self.pipeline.execute()]

    def load(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]:
        [values] = self.pipeline.mget(keys).execute()
        for value, block in zip(values, blocks, strict=True):
            if value is not None:
                block.data[:] = value
        return [value is not None for value in values]

    def unlock(self, keys: Iterable[str]) -> None:
        pass

    def store(self, keys: list[str], blocks: Sequence[Any]) -> list[bool]:
        for key, block in zip(keys, blocks, strict=True):
            self.pipeline.set(key, block.data)
        return [it is True for it in self.pipeline.execute(raise_on_error=False)]


def _own_host() -> Host:
    """The rivals' servers run beside the replay, on the sandbox's loopback."""
    return Host(cleanup=None, log_folder=Path.cwd())
