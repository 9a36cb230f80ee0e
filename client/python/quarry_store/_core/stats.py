"""The counters of clients."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Stats:
    """The counters of a connection since it was opened."""

    calls: Mapping[str, int]
    """Attempts to call meta and data nodes, by method."""
    retries: int
    """Retries of calls, puts and reads."""
    written_bytes: int
    """Bytes written to data nodes, all copies counted."""
    read_bytes: int
    """Bytes read from data nodes."""
    fabric_failures: int
    """Reads and writes that failed."""
    hedged_reads: int
    """Late reads that were also sent to another copy."""
    damaged_copies: int
    """Copies that failed verification."""
    local_bytes: int = 0
    """Those of the written and read bytes that took the local path."""


@dataclass(frozen=True)
class JobStats:
    """The finished jobs of one kind."""

    jobs: int
    """Their number."""
    errors: int
    """The jobs with an error."""
    blocks: int
    """The blocks that the jobs named."""
    succeeded: int
    """The blocks that were found, loaded or stored."""
    bytes: int
    """The bytes of those blocks; 0 for lookups."""
    seconds: float
    """The sum of the jobs' durations."""


@dataclass(frozen=True)
class BlockStats:
    """The counters of a block client. Its hit rate is `lookups.succeeded / lookups.blocks`."""

    lookups: JobStats
    """The jobs of `BlockClient.lookup`."""
    loads: JobStats
    """The jobs of `BlockClient.load`."""
    stores: JobStats
    """The jobs of `BlockClient.store`."""
    limited: int
    """Jobs that were cut short because too much of the cache was locked."""
    connection: Stats | None
    """`None` while the client is not connected."""
    lapsed: int = 0
    """Loads that lost a leased hit: it could not be pinned, and its lease ended first."""
    unused: Mapping[str, int] = field(default_factory=dict, hash=False)
    """Blocks that were found and then not used by the engine, by cause."""
