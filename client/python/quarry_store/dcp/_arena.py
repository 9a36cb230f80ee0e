"""The memory through which a load passes the tensors that it cannot read in place."""

import mmap
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from weakref import WeakKeyDictionary

from .._core.link import Link
from .._native import Client

HALF_BYTES = 24 << 20
"""One half receives a batch while the other is copied to its tensors."""


class _Arena(NamedTuple):
    registered_by: Client
    memory: memoryview


_idle: WeakKeyDictionary[Link, list[_Arena]] = WeakKeyDictionary()
"""The arenas that no load is using."""


@contextmanager
def arena(link: Link) -> Iterator[memoryview]:
    """Provides registered memory of two halves. Later loads reuse it, so an RDMA card pins it once."""
    client = link.client()
    idle = _idle.setdefault(link, [])
    try:
        owner, memory = idle.pop()
    except IndexError:
        owner = None
    # No arena is idle, or it was registered with another connection, as before a fork.
    if owner is not client:
        memory = memoryview(mmap.mmap(-1, 2 * HALF_BYTES, mmap.MAP_PRIVATE))
        client.register(memory).wait()
    # After an interrupt the arena is not reused, because a read may still write to it.
    try:
        yield memory
    except Exception:
        idle.append(_Arena(client, memory))
        raise
    idle.append(_Arena(client, memory))
