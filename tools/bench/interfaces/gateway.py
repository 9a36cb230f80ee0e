"""The same S3 calls to Quarry's gateway and to MinIO. Ranges and small objects use 16 threads."""

from collections.abc import Callable
from typing import Any

from calls.s3 import Bucket

from .rig import LARGE_BYTES, MIB, Rig, small_items

FILES = 1000
PART_BYTES = 8 * MIB


def gateway(rig: Rig) -> None:
    def compare(case: str, call: Callable[[Bucket], Any], check: Callable[[Any], bool] | None = None) -> None:
        rig.compare(f"gateway/{case}", lambda: call(rig.gateway), lambda: call(rig.minio), check)

    def get_parts(bucket: Bucket) -> None:
        parts = [range(at, at + PART_BYTES) for at in range(0, LARGE_BYTES, PART_BYTES)]
        bucket.each(lambda part: bucket.get_into(key, rig.target[part.start : part.stop], part), parts)

    name = rig.new_name()
    key, prefix = f"{name}/large", f"{name}/small/"
    compare("put-large", lambda it: it.put(key, rig.source))
    compare("get-large", lambda it: it.get_into(key, rig.target), rig.has_source)
    compare("ranges", get_parts, rig.has_source)
    compare("copy", lambda it: it.copy(key, f"{name}/copy"))

    items = small_items(prefix, FILES)
    compare("put-small", lambda it: it.put_many(items))
    compare("get-small", lambda it: it.get_many(items), lambda found: found == list(items.values()))
    compare("list", lambda it: it.keys(prefix), lambda found: found == list(items))
    compare("delete", lambda it: it.delete(list(items)))
    rig.remove(name)
