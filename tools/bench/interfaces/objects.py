"""Objects from Python, beside MinIO and local files."""

import random
from collections.abc import Callable
from functools import partial
from typing import Any

from .rig import KIB, LARGE_BYTES, MEMORY_BYTES, MIB, Rig, small_items, uncache, write_synced

SINGLE_CALLS = 200
BATCH = 2000


def small(rig: Rig) -> None:
    ours, theirs, name = rig.objects, rig.minio, rig.new_name()
    single = small_items(f"{name}/single/", SINGLE_CALLS)
    rig.compare("small/put", partial(_put_each, ours.put, single), partial(_put_each, theirs.put, single))
    _get_each(rig, "small/get", single)

    prefix = f"{name}/batch/"
    items = small_items(prefix, BATCH)
    keys = list(items)
    rig.compare("small/put-many", lambda: ours.put_many(items), lambda: theirs.put_many(items))
    rig.compare("small/get-many", lambda: ours.get_many(keys), lambda: theirs.get_many(keys), partial(_are, items))
    rig.compare("small/list", lambda: list(ours.list(prefix)), lambda: theirs.keys(prefix), lambda it: len(it) == BATCH)
    rig.compare("small/delete", lambda: ours.delete_prefix(prefix), lambda: theirs.delete_prefix(prefix))
    rig.remove(name)


def beside_a_full_cache(rig: Rig) -> None:
    """The values stay, so this group runs after those that expect free memory."""
    name = rig.new_name()
    rows = rig.source.reshape(-1, MIB)
    for batch in range(MEMORY_BYTES // LARGE_BYTES + 1):
        rig.values.put_many({f"{name}/{batch}/{at}": row for at, row in enumerate(rows)})
    _get_each(rig, "full/get", _stored_in_both(rig, name))
    rig.remove(name)


def after_a_restart(rig: Rig) -> None:
    name = rig.new_name()
    items = _stored_in_both(rig, name)
    rig.restart()
    _get_each(rig, "restart/get", items)
    rig.remove(name)


def large(rig: Rig) -> None:
    ours, theirs, name = rig.objects, rig.minio, rig.new_name()
    source, target, key, path = rig.source, rig.target, f"{name}/large", rig.folder / name
    rig.compare("large/put", lambda: ours.put(key, source), lambda: theirs.put(key, source))
    rig.compare("large/put-file", lambda: ours.put(f"{key}-2", source), lambda: write_synced(path, source))

    def read_file() -> None:
        with path.open("rb", buffering=0) as file:
            file.readinto(target.data)

    def read_pieces(opened: Any) -> int:
        with opened as file:
            return sum(map(len, iter(lambda: file.read(MIB), b"")))

    rig.compare("large/get", lambda: ours.get(key), lambda: theirs.get(key), lambda it: bytes(it) == source.tobytes())
    get_into = partial(ours.get_into, key, target)
    rig.compare("large/get-into", get_into, lambda: theirs.get_into(key, target), rig.has_source)
    uncache(path)
    rig.compare("large/get-into-file", get_into, read_file, rig.has_source)
    uncache(path)
    rig.compare(
        "large/pieces",
        lambda: read_pieces(ours.open(key)),
        lambda: read_pieces(path.open("rb")),
        lambda length: length == LARGE_BYTES,
    )
    _ranges(rig, "large/ranges-4KiB", key, 4 * KIB)
    _ranges(rig, "large/ranges-1MiB", key, MIB)
    rig.remove(name)
    path.unlink()


def _ranges(rig: Rig, case: str, key: str, size: int) -> None:
    parts = [range(at, at + size) for at in random.Random(key).sample(range(LARGE_BYTES - size), SINGLE_CALLS)]
    expected = [rig.source[it.start : it.stop].tobytes() for it in parts]
    rig.compare(
        case,
        lambda: [rig.objects.get(key, it.start, it.stop) for it in parts],
        lambda: [rig.minio.get(key, it) for it in parts],
        lambda found: list(map(bytes, found)) == expected,
    )


def _stored_in_both(rig: Rig, name: str) -> dict[str, bytes]:
    items = small_items(f"{name}/", SINGLE_CALLS)
    _put_each(rig.objects.put, items)
    _put_each(rig.minio.put, items)
    return items


def _put_each(put: Callable[[str, bytes], object], items: dict[str, bytes]) -> None:
    for key, value in items.items():
        put(key, value)


def _get_each(rig: Rig, case: str, items: dict[str, bytes]) -> None:
    """Times the first get of each object."""
    rig.compare(
        case, lambda: list(map(rig.objects.get, items)), lambda: list(map(rig.minio.get, items)), partial(_are, items)
    )


def _are(items: dict[str, bytes], found: list[Any]) -> bool:
    return list(map(bytes, found)) == list(items.values())
