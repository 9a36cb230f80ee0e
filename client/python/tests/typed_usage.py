"""Checked by mypy, not run: the types that a user's program sees."""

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
