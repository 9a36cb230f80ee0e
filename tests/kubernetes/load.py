"""A client's load, which runs beside the pods while a test changes the cluster."""

import hashlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import quarry_store
from installed import Admin

NODE_MIB = 128
VALUE_BYTES = 250 * 1024
# These fill half the memory of three data nodes.
CACHED_KEYS = [f"cached-{number}" for number in range(3 * NODE_MIB * 2**20 // 2 // VALUE_BYTES)]
SMALL_BYTES = 1024
BATCH = 32
KEPT_SHARE_MIN = 0.95


def contents(key: str, size: int = VALUE_BYTES) -> bytes:
    return hashlib.sha256(key.encode()).digest() * (size // 32)


@contextmanager
def repeating(calls: Callable[[int], None], pause: float) -> Iterator[None]:
    """Repeats `calls` in the background, with the round's number. Fails at the end if any round has."""
    done = threading.Event()
    seconds: list[float] = []
    failures: list[str] = []

    def repeat() -> None:
        for number in itertools.count():
            began = time.monotonic()
            try:
                calls(number)
            except Exception as error:
                failures.append(f"{time.strftime('%X')} after {time.monotonic() - began:.1f} s: {error!r}")
            seconds.append(time.monotonic() - began)
            if done.wait(pause):
                return

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        done.set()
        # Each call has a timeout.
        thread.join()
        print(f"{calls.__name__}: {len(failures)} of {len(seconds)} rounds failed; longest: {max(seconds):.1f} s")
    assert not failures, "\n".join(failures)


class Load:
    """One client with the default settings. It uses the cache `kv`, which has one copy, and a durable namespace."""

    def __init__(self, admin: Admin, credentials: str) -> None:
        self.admin = admin
        admin.run("quarry namespace create saved --class durable")
        self.client = quarry_store.connect(admin.folder / "cluster.toml", credentials=admin.folder / credentials)
        self.cache = self.client.namespace("kv")
        assert self.cache.copies == 1
        self.durable = self.client.namespace("saved")
        self.saved_keys: list[str] = []

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Requires that no call fails, that the cluster ends up whole, and that it keeps its values."""
        self.admin.wait_until_whole()
        for key in missing(self.cache, CACHED_KEYS, VALUE_BYTES):
            self.cache.put(key, contents(key))

        with repeating(self.use_cache, pause=0.2), repeating(self.save, pause=0.5):
            yield
            self.admin.wait_until_whole()
            kept = len(CACHED_KEYS) - len(missing(self.cache, CACHED_KEYS, VALUE_BYTES))
            print(f"{kept} of {len(CACHED_KEYS)} cached values are left")

        assert kept >= KEPT_SHARE_MIN * len(CACHED_KEYS)
        assert not missing(self.durable, self.saved_keys, SMALL_BYTES)

    def use_cache(self, number: int) -> None:
        new, old = f"recent-{number % 100}", CACHED_KEYS[number % len(CACHED_KEYS)]
        self.cache.put(new, contents(new, SMALL_BYTES), replace=True)
        # A cache may miss. `undisturbed` counts what it has lost.
        missing(self.cache, [new], SMALL_BYTES)
        missing(self.cache, [old], VALUE_BYTES)

    def save(self, number: int) -> None:
        key = f"saved-{time.time_ns()}"
        self.durable.put(key, contents(key, SMALL_BYTES))
        self.saved_keys.append(key)
        assert not missing(self.durable, [self.saved_keys[number // 2 % len(self.saved_keys)]], SMALL_BYTES)


def missing(namespace: quarry_store.Namespace, keys: list[str], size: int) -> list[str]:
    """Reads and checks values, and returns the keys that have none."""
    absent = []
    for start in range(0, len(keys), BATCH):
        batch = keys[start : start + BATCH]
        for key, value in zip(batch, namespace.get_many(batch, fresh=True), strict=True):
            if value is None:
                absent.append(key)
            else:
                assert bytes(value) == contents(key, size), f"{key} has wrong bytes"
    return absent
