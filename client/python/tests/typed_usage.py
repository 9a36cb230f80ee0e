"""Checked by mypy, not run: the types that a user's program sees."""

import io
import pickle
from typing import assert_type

import numpy as np

import quarry_store as qs


def blocking(space: qs.Namespace) -> None:
    assert_type(space.put("key", np.zeros(4), replace=True), str)
    assert_type(space.put_many({"a": b"1", "b": bytearray(1)}), list[str])
    assert_type(space.get_many(space.list()), list[qs.Value | None])
    assert_type(space.pin("key").get_into("key", memoryview(bytearray(1))), int | None)
    if value := space.get("key"):
        space.put("copy", value)
        np.frombuffer(memoryview(value), np.float32)
    space.put("key", "text")  # type: ignore[arg-type]


async def awaitable(space: qs.AsyncNamespace) -> None:
    assert_type(await space.stat("key", timeout=1), qs.Stat | None)


def objects(client: qs.Client) -> None:
    saved = client.create_objects("saved", origin=None, ttl=60)
    assert_type(saved.put("array", np.zeros(4), upload="never"), qs.ObjectStat)
    assert_type(saved.get("array", 0, 8), bytes | None)
    assert_type(saved.persist(saved.list(), timeout=5), list[qs.ObjectStat])
    with open("file", "rb") as file, saved.create("copy") as writer:
        saved.put("file", file, wait_for_origin=True)
        saved.put_file("window", file, 4, 8)
        pickle.dump(1, writer)
    pickle.load(saved.open("copy"))
    saved.put("text", io.StringIO())  # type: ignore[arg-type]
    saved.put("key", b"", upload="later")  # type: ignore[arg-type]


async def awaitable_objects(saved: qs.AsyncObjects) -> None:
    async with await saved.create("key") as writer:
        assert_type(await writer.write(b""), int)
    assert_type([chunk async for chunk in saved.stream("key")], list[bytes])
