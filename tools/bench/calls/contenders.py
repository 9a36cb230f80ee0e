"""The Python clients in `compare.py`, a process each: `quarry CLUSTER_FILE`, `mooncake MASTER` or `redis PORT`.
`durable CLUSTER_FILE` is Quarry with a durable namespace, and `limited CLUSTER_FILE CREDENTIALS` with a limit.
These use the network. `local CLUSTER_FILE`, `daemon ADDRESS` and `segment MASTER BYTES` are the local modes.

For each input line `SIZE BATCH COUNT`, a contender puts two sets of new values, gets the first, reads the second into
registered memory and deletes both. It prints the seconds per set as `[put, get, get_into]`. Reads are cold, and are
verified outside the timed calls.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from time import perf_counter
from typing import Any

import numpy as np

from harness.mooncake import join_daemon, join_mooncake, shared_memory
from harness.network import LOOPBACK
from harness.paths import PathCheck, local_path
from harness.processes import open_replies
from harness.quarry import NAMESPACE
from harness.waits import TIMEOUT

POOL_BYTES = 100 << 20
REDIS_VIEW_BYTES_MIN = 64 << 10
# The server and redis-py each buffer a whole reply, which is slow once it outgrows the CPU's caches.
REDIS_REPLY_BYTES_MAX = 1 << 20


def new_pools(allocate: Callable[[int], Any] | None = None) -> tuple[Any, Any]:
    """Returns a source with a pattern, and a zeroed target."""
    if allocate:
        source, target = (np.frombuffer(allocate(POOL_BYTES), "u1") for _ in range(2))
    else:
        source, target = np.empty(POOL_BYTES, "u1"), np.empty(POOL_BYTES, "u1")
    source[:] = np.resize(np.arange(251, dtype="u1"), POOL_BYTES)
    target.fill(0)
    return source, target


class Quarry:
    def __init__(
        self, file: str, source: Any, target: Any, is_durable: bool = False, credentials: str | None = None
    ) -> None:
        import quarry_store

        self.client = quarry_store.connect(file, credentials=credentials)
        self.client.register(target)
        if is_durable:
            self.space = self.client.create_namespace("durable", durable=True, copies=1)
        else:
            self.space = self.client.namespace(NAMESPACE)
        self.batch_error = quarry_store.BatchError

    def buffers(self, rows: Any) -> list[Any]:
        return list(rows)

    targets = buffers

    def put(self, keys: list[str], buffers: list[Any], size: int) -> None:
        if len(keys) == 1:
            self.space.put(keys[0], buffers[0])
        else:
            self.space.put_many(zip(keys, buffers, strict=True))

    def get(self, keys: list[str]) -> Sequence[Any]:
        return [self.space.get(keys[0], fresh=False)] if len(keys) == 1 else self.space.get_many(keys, fresh=False)

    def get_into(self, keys: list[str], buffers: list[Any], size: int) -> list[bool]:
        if len(keys) == 1:
            return [self.space.get_into(keys[0], buffers[0], fresh=False) is not None]
        return [it is not None for it in self.space.get_into_many(zip(keys, buffers, strict=True), fresh=False)]

    def offer(self, keys: list[str], buffers: list[Any], size: int) -> int:
        try:
            self.space.put_many(zip(keys, buffers, strict=True))
        except self.batch_error as error:
            return len(keys) - len(error.errors)
        return len(keys)

    def count(self, keys: list[str]) -> int:
        return sum(1 for _ in self.space.list())

    def delete(self, keys: list[str]) -> None:
        self.space.delete_many(keys)


class Mooncake:
    """Uses Mooncake's zero-copy calls on registered memory, without its optional checksum."""

    def __init__(self, master: str, source: Any, target: Any, copies: int = 1, lent_bytes: int = 0) -> None:
        from mooncake.store import ReplicateConfig

        self.replicas = ReplicateConfig()
        self.replicas.replica_num = copies
        self.store = self._join(master, lent_bytes, buffer_bytes=2 * target.nbytes)
        for pool in (source, target):
            assert self.store.register_buffer(pool.ctypes.data, pool.nbytes) == 0

    def _join(self, address: str, lent_bytes: int, buffer_bytes: int) -> Any:
        return join_mooncake(address, lent_bytes, buffer_bytes)

    def buffers(self, rows: Any) -> list[Any]:
        return [row.ctypes.data for row in rows]

    targets = buffers

    def put(self, keys: list[str], buffers: list[Any], size: int) -> None:
        if len(keys) == 1:
            assert self.store.put_from(keys[0], buffers[0], size, self.replicas) == 0
        else:
            assert not any(self.store.batch_put_from(keys, buffers, [size] * len(keys), self.replicas))

    def get(self, keys: list[str]) -> Sequence[Any]:
        return [self.store.get(keys[0])] if len(keys) == 1 else list(self.store.get_batch(keys))

    def get_into(self, keys: list[str], buffers: list[Any], size: int) -> list[bool]:
        if len(keys) == 1:
            return [self.store.get_into(keys[0], buffers[0], size) == size]
        return [it == size for it in self.store.batch_get_into(keys, buffers, [size] * len(keys))]

    def offer(self, keys: list[str], buffers: list[Any], size: int) -> int:
        return sum(it == 0 for it in self.store.batch_put_from(keys, buffers, [size] * len(keys), self.replicas))

    def count(self, keys: list[str]) -> int:
        return sum(self.exist(keys[at : at + 1000]) for at in range(0, len(keys), 1000))

    def exist(self, keys: list[str]) -> int:
        return int(self.store.batch_is_exist(keys).count(1))

    def delete(self, keys: list[str]) -> None:
        self.clear()

    def clear(self) -> None:
        self.store.remove_all(True)


class MooncakeDaemon(Mooncake):
    """Takes the address of its host's daemon, and pools that the daemon can map."""

    def _join(self, address: str, lent_bytes: int, buffer_bytes: int) -> Any:
        return join_daemon(address, 2 * POOL_BYTES, buffer_bytes)


class Redis:
    def __init__(self, port: int) -> None:
        import redis

        self.server = redis.Redis(LOOPBACK, port, socket_timeout=TIMEOUT, socket_read_size=REDIS_REPLY_BYTES_MAX)
        # The size of the values that `get` will find.
        self.size = 1

    def buffers(self, rows: Any) -> list[Any]:
        # redis-py copies `bytes` into its request, and sends each view by a system call of its own.
        return [row.data if row.nbytes >= REDIS_VIEW_BYTES_MIN else row.tobytes() for row in rows]

    def targets(self, rows: Any) -> list[Any]:
        return [row.data for row in rows]

    def put(self, keys: list[str], buffers: list[Any], size: int) -> None:
        self.size = size
        if len(keys) == 1:
            self.server.set(keys[0], buffers[0])
        elif size < REDIS_VIEW_BYTES_MIN:
            # One command saves the client's work per command. Large values are faster in a pipeline.
            self.server.mset(dict(zip(keys, buffers, strict=True)))
        else:
            assert self.offer(keys, buffers, size) == len(keys)

    def offer(self, keys: list[str], buffers: list[Any], size: int) -> int:
        pipeline = self.server.pipeline(transaction=False)
        for key, value in zip(keys, buffers, strict=True):
            pipeline.set(key, value)
        return sum(it is True for it in pipeline.execute(raise_on_error=False))

    def get(self, keys: list[str]) -> Sequence[Any]:
        return list(self.values(keys, self.size))

    def get_into(self, keys: list[str], buffers: list[Any], size: int) -> list[bool]:
        found = []
        for buffer, value in zip(buffers, self.values(keys, size), strict=True):
            found.append(value is not None)
            if value is not None:
                buffer[:] = value
        return found

    def values(self, keys: list[str], size: int) -> Iterator[Any]:
        step = max(1, REDIS_REPLY_BYTES_MAX // size)
        for at in range(0, len(keys), step):
            some = keys[at : at + step]
            yield from [self.server.get(some[0])] if len(some) == 1 else self.server.mget(some)

    def count(self, keys: list[str]) -> int:
        return int(self.server.dbsize())

    def exist(self, keys: list[str]) -> int:
        return int(self.server.exists(*keys))

    def delete(self, keys: list[str]) -> None:
        self.server.delete(*keys)

    def clear(self) -> None:
        self.server.flushall()


def run_round(store: Quarry | Mooncake | Redis, prefix: str, source: Any, target: Any, batch: int) -> list[float]:
    count, size = source.shape
    first, second = ([f"{prefix}/{name}/{at}" for at in range(count)] for name in "ab")
    calls = [slice(at, at + batch) for at in range(0, count, batch)]
    sources, targets = store.buffers(source), store.targets(target)
    began = perf_counter()
    for keys in (first, second):
        for call in calls:
            store.put(keys[call], sources[call], size)
    put, get = (perf_counter() - began) / 2, 0.0
    for call in calls:
        began = perf_counter()
        values = store.get(first[call])
        get += perf_counter() - began
        assert all(np.array_equal(np.frombuffer(it, "u1"), row) for it, row in zip(values, source[call], strict=True))
        del values
    began = perf_counter()
    for call in calls:
        store.get_into(second[call], targets[call], size)
    get_into = perf_counter() - began
    assert all(map(np.array_equal, source, target))
    target.fill(0)
    store.delete(first + second)
    return [put, get, get_into]


def connect(role: str, pools: tuple[Any, Any], address: str, detail: str | None = None) -> Quarry | Mooncake | Redis:
    if role == "redis":
        return Redis(int(address))
    if role == "daemon":
        return MooncakeDaemon(address, *pools)
    if role in ("mooncake", "segment"):
        return Mooncake(address, *pools, lent_bytes=int(detail or 0))
    return Quarry(address, *pools, is_durable=role == "durable", credentials=detail)


def main(role: str, *arguments: str) -> None:
    results, path = open_replies(), PathCheck(is_local=role == "local")
    pools = new_pools(shared_memory if role == "daemon" else None)
    with local_path(is_allowed=role == "local"):
        store = connect(role, pools, *arguments)
        for number, line in enumerate(sys.stdin):
            size, batch, count = map(int, line.split())
            source, target = (pool[: size * count].reshape(count, size) for pool in pools)
            seconds = run_round(store, f"{role}/{number}", source, target, batch)
            if isinstance(store, Quarry):
                path.check(store.client.stats(), size * batch)
            print(seconds, file=results)


if __name__ == "__main__":
    main(*sys.argv[1:])
