"""The batch client that the engine adapters share.

A job reports misses instead of raising an error of the cluster or waiting for a stalled node. A block is one
buffer or a list of buffers in host memory, under a key of any length. The first store of a key wins.
Pass the blocks of a prompt in their order: eviction then takes its tail before its head.

Blocks that are stored with a `group`, such as a model's name, can be cleared together. The group is a part of a block's
key, so its lookups and loads must name it too. The default is the group `""`.
"""

import logging
import os
import select
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, Self, TypeAlias, TypeVar, Unpack

from . import _native
from ._core import logs
from ._core.batches import Key, key_list
from ._core.buffers import Data, memory_at, shared
from ._core.logs import log_aside
from ._core.settings import Location, Options, parse_setting, resolve
from ._core.stats import BlockStats, JobStats, Stats
from ._core.unused import UnusedCause, UnusedHits
from ._native import BlockKey
from .errors import ConfigurationError, QuarryError

__all__ = [
    "SETTINGS",
    "Block",
    "BlockClient",
    "BlockKey",
    "BlockStats",
    "Job",
    "JobStats",
    "Outcome",
    "Queue",
    "memory_at",
]

Tag = TypeVar("Tag")
Block: TypeAlias = Data | Sequence[Data]
"""The memory of one block: a buffer or a list of buffers, in host memory."""

SETTINGS: Mapping[str, type] = {
    "cluster": str,
    "namespace": str,
    "credentials": str,
    "budget": float,
    "lock_ttl": float,
    "lease_hits": bool,
    "window_bytes": int,
    "provider": str,
    "fabric_bind": str,
    "congestion_control": str,
    "host": str,
    "zone": str,
    "placement": str,
}
"""The keys and types that `BlockClient.from_config` accepts."""

_WARNING_INTERVAL = 10.0


@dataclass(frozen=True)
class Outcome:
    """The result of a job."""

    ok: list[bool]
    """For each block, whether it was found, loaded or stored. A failed load may leave any bytes in its buffers."""
    error: QuarryError | None
    """The first error. A missing block is not an error."""


class _ErrorLog:
    """Logs few warnings, because an outage fails every job, and logs the end of an outage that had a warning."""

    def __init__(self, native: _native.Blocks) -> None:
        self.count = 0
        self._native = native
        self._warned_at: float | None = None
        self._has_warned = self._had_outage = False

    def record(self, error: QuarryError | None) -> None:
        if error is None:
            self._record_success()
            return
        self.count += 1
        self._had_outage = self._had_outage or self._native.outage is not None
        if self._warned_at is None or time.monotonic() - self._warned_at >= _WARNING_INTERVAL:
            self._warned_at, self._has_warned = time.monotonic(), True
            log_aside(logging.WARNING, "Quarry error, which only costs cache hits (%d so far): %s", self.count, error)

    def _record_success(self) -> None:
        if not self._had_outage or self._native.outage is not None:
            return
        if self._has_warned:
            # An engine's log shows no lower level by default.
            log_aside(logging.WARNING, "Quarry is available again (%d errors so far)", self.count)
        self._has_warned = self._had_outage = False


class Job:
    """A lookup, load or store. It starts when it is waited for or submitted to a `Queue`."""

    def __init__(self, call: _native.Call[dict[str, Any]], errors: _ErrorLog) -> None:
        self._call = call
        self._errors = errors

    def wait(self) -> Outcome:
        """Runs the job on this thread, without the GIL."""
        return self._outcome(self._call.wait())

    def _outcome(self, fields: dict[str, Any]) -> Outcome:
        outcome = Outcome(**fields)
        self._errors.record(outcome.error)
        return outcome


class Queue(Generic[Tag]):
    """Runs jobs in the background. A job no longer accesses its buffers once `drain` has returned it."""

    def __init__(self) -> None:
        self._native: _native.Queue[tuple[Tag, Job]] = _native.Queue()

    def fileno(self) -> int:
        """Returns an event fd that each finished job signals. It stays open as long as this queue exists."""
        return self._native.fileno()

    def submit(self, job: Job, tag: Tag) -> None:
        """Starts `job` without blocking. `drain` returns its outcome with `tag`, which may be any object."""
        self._native.submit(job._call, (tag, job))

    def wait(self, timeout: float) -> bool:
        """Waits up to `timeout` seconds for the event fd, and resets it. Returns whether it was signalled."""
        poll = select.poll()
        poll.register(self, select.POLLIN)
        poll.poll(max(timeout, 0) * 1000)
        with suppress(BlockingIOError):
            return os.eventfd_read(self.fileno()) > 0
        return False

    def drain(self) -> list[tuple[Tag, Outcome]]:
        """Returns each finished job once. It neither blocks nor resets the event fd."""
        return [(tag, job._outcome(job._call.result())) for tag, job in self._native.drain()]


class BlockClient:
    """Stores KV-cache blocks in a namespace of class cache. Threads may share it.

    `cluster` and `options` are those of `connect`. A `with` block closes the client.

    `budget` is the time in seconds for a lookup, and for each 32 MiB of a transfer. A lock that is never unlocked ends
    after `lock_ttl` seconds. Wrong settings raise an error; an unreachable cluster is retried in the background.

    With `lease_hits`, a lookup is about twice as fast, but a block that vanishes in the next half second can be loaded
    for only 2 s. Turn it on for an engine that recomputes after a failed load.
    """

    def __init__(
        self,
        cluster: Location | None = None,
        namespace: str = "kv",
        *,
        budget: float = 1.0,
        lock_ttl: float = 60.0,
        lease_hits: bool = False,
        **options: Unpack[Options],
    ) -> None:
        logs.start()
        self.namespace: str = namespace
        """The namespace's name."""
        settings = resolve(cluster, **options)
        self._native = _native.open_blocks(settings, namespace, budget, lock_ttl, lease_hits).wait()
        self._errors = _ErrorLog(self._native)
        self._errors.record(self.outage)
        self._unused = UnusedHits()

    @classmethod
    def from_config(cls, config: Mapping[str, Any], *, others: Sequence[str] = (), lease_hits: bool = False) -> Self:
        """Connects with an engine's JSON settings. Numbers may be quoted, and null selects the default.

        `others` names the settings that the caller reads itself. They are skipped, and listed if a name is unknown.
        `lease_hits` is the default of that setting.
        """
        settings: dict[str, Any] = {"lease_hits": True} if lease_hits else {}
        for name, value in config.items():
            if value is None or name in others:
                continue
            if name not in SETTINGS:
                known = ", ".join([*SETTINGS, *others])
                raise ConfigurationError(f"unknown Quarry setting {name!r}; the settings are {known}")
            settings[name] = parse_setting(name, value, SETTINGS[name])
        return cls(**settings)

    @property
    def locked(self) -> int:
        """The number of locked blocks."""
        return self._native.locked

    @property
    def outage(self) -> QuarryError | None:
        """Why some jobs currently miss at once, if they do."""
        return self._native.outage

    @property
    def errors(self) -> int:
        """The number of errors that were counted as misses."""
        return self._errors.count

    def stats(self) -> BlockStats:
        """Returns the counts of the finished jobs, without a call to the cluster."""
        fields = self._native.stats()
        lookups, loads, stores = (JobStats(**fields[kind]) for kind in ("lookups", "loads", "stores"))
        connection = Stats(**fields["connection"]) if fields["connection"] else None
        unused = self._unused.totals()
        return BlockStats(lookups, loads, stores, fields["limited"], connection, fields["lapsed"], unused)

    def count_unused(self, cause: UnusedCause, blocks: int) -> None:
        """Records that the engine did not use `blocks` hits. Logs a warning if such hits are many."""
        self._unused.count(cause, blocks, lambda: self.stats().loads.succeeded)

    def register(self, memory: Data) -> None:
        """Registers the engine's pool once, instead of its buffers for each load. It is kept until `close`.

        An RDMA NIC pins it before this returns, which takes longer for more memory.
        """
        self._native.register(shared(memory)).wait()

    def keys(self, prefix: Key, names: Iterable[Key], *, group: Key | None = None) -> list[BlockKey]:
        """Returns the key of `prefix + name` for each name, which every call accepts without hashing it again.

        The keys remember their `group`, so a job need not name it. Without one, they act like plain names, which take
        the group of their job. All keys of one job must have the same group.
        """
        return self._native.keys(prefix, key_list(names), group)

    def lookup(self, keys: Iterable[Key | BlockKey], *, group: Key | None = None) -> Job:
        """Finds and locks blocks. A locked block can be loaded despite eviction and deletes.

        If too much of the cache is locked, only the leading hits are reported, with a `NoSpaceError`.
        With `lease_hits`, a block that vanishes within half a second can be loaded for only 2 s.
        """
        return Job(self._native.lookup(key_list(keys), group), self._errors)

    def unlock(self, keys: Iterable[Key | BlockKey]) -> None:
        """Undoes one lookup hit per key, without blocking. A load that already exists keeps its blocks.

        A plain name finds its lock in any group.
        """
        self._native.unlock(key_list(keys))

    def touch(self, keys: Iterable[Key | BlockKey]) -> None:
        """Counts blocks as used that the engine has found in its own memory. It neither blocks nor fails.

        A plain name is touched in the group `""`, and in the last eight groups that this client's jobs have used.
        """
        self._native.touch(key_list(keys))

    def load(self, keys: Iterable[Key | BlockKey], blocks: Iterable[Block], *, group: Key | None = None) -> Job:
        """Reads blocks, locked or not, into buffers of the sizes that they were stored from. It does not unlock."""
        return Job(self._native.load(key_list(keys), list(map(_views, blocks)), group), self._errors)

    def store(self, keys: Iterable[Key | BlockKey], blocks: Iterable[Block], *, group: Key | None = None) -> Job:
        """Writes the blocks that do not exist. An existing block counts as stored, and as used."""
        return Job(self._native.store(key_list(keys), list(map(_views, blocks)), group), self._errors)

    def clear(self, group: Key) -> None:
        """Deletes the blocks of `group`, or raises an error. Locked blocks stay loadable, as `lookup` describes."""
        self._native.clear(group).wait()

    def close(self) -> None:
        """Waits for running jobs, releases all locks and disconnects. Later jobs miss."""
        self._native.close().wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _views(block: Any) -> list[memoryview]:
    return list(map(shared, block)) if isinstance(block, list | tuple) else [shared(block)]
