"""The start of a process, and values, beside Redis."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import quarry_store
from harness.network import LOOPBACK

from .rig import KIB, Rig, run

VALUES = 100_000
TASKS = CALLS_PER_TASK = 64


def _redis(rig: Rig) -> Any:
    import redis

    return redis.Redis(LOOPBACK, rig.redis_port)


def start(rig: Rig) -> None:
    def python(code: str) -> Callable[[], bytes]:
        return lambda: run(sys.executable, "-c", code, environment={"PYTHONDONTWRITEBYTECODE": ""})

    def has_value(output: bytes) -> bool:
        return b"value" in output

    key, port = rig.new_name(), rig.redis_port
    rig.values.put(key, b"value")
    _redis(rig).set(key, b"value")
    # Neither package should be compiled within its time.
    python("import quarry_store, redis")()
    rig.compare("start/import", python("import quarry_store"), python("import redis"))
    rig.compare(
        "start/get",
        python(f"import quarry_store; print(bytes(quarry_store.connect().namespace('values').get({key!r})))"),
        python(f"import redis; print(redis.Redis({LOOPBACK!r}, {port}).get({key!r}))"),
        has_value,
    )
    rig.compare(
        "start/command",
        lambda: run("quarry", "get", f"quarry://values/{key}"),
        lambda: run("redis-cli", "-h", LOOPBACK, "-p", str(port), "get", key),
        has_value,
    )


def values(rig: Rig) -> None:
    ours, theirs, name = rig.values, _redis(rig), rig.new_name()
    items = {f"{name}/{at:06}": at.to_bytes(64) for at in range(VALUES)}
    keys = list(items)
    rig.compare("values/put", lambda: ours.put_many(items), lambda: theirs.mset(items))
    rig.compare(
        "values/get",
        lambda: ours.get_many(keys, fresh=False),
        lambda: theirs.mget(keys),
        lambda found: list(map(bytes, found)) == list(items.values()),
    )
    rig.compare(
        "values/list",
        lambda: list(ours.list(f"{name}/")),
        lambda: list(theirs.scan_iter(f"{name}/*", count=4096)),
        lambda found: len(found) >= VALUES,
    )
    rig.compare("values/delete", lambda: ours.delete_many(keys), lambda: theirs.unlink(*keys))


def with_asyncio(rig: Rig) -> None:
    from redis.asyncio import Redis

    name, value = rig.new_name(), bytes(4 * KIB)
    keys = [[f"{name}/{task}/{at}" for at in range(CALLS_PER_TASK)] for task in range(TASKS)]

    async def in_tasks(call: Callable[[str], Awaitable[Any]]) -> list[Any]:
        async def task(own: list[str]) -> list[Any]:
            return [await call(key) for key in own]

        return [it for results in await asyncio.gather(*map(task, keys)) for it in results]

    with asyncio.Runner() as loop:
        client = loop.run(quarry_store.connect_async())
        ours, theirs = loop.run(client.namespace("values")), Redis(host=LOOPBACK, port=rig.redis_port)
        # These misses open the connections.
        for store in (ours, theirs):
            loop.run(in_tasks(store.get))
        rig.compare(
            "asyncio/put",
            lambda: loop.run(in_tasks(lambda key: ours.put(key, value))),
            lambda: loop.run(in_tasks(lambda key: theirs.set(key, value))),
        )
        rig.compare(
            "asyncio/get",
            lambda: loop.run(in_tasks(ours.get)),
            lambda: loop.run(in_tasks(theirs.get)),
            lambda found: all(bytes(it) == value for it in found),
        )
        for own in keys:
            loop.run(ours.delete_many(own))
            loop.run(theirs.unlink(*own))
        loop.run(client.close())
        loop.run(theirs.aclose())
