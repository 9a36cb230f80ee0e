"""The names and labels under which the statistics of clients are exported."""

from typing import NamedTuple, TypeAlias

from .stats import BlockStats, Stats


class Family(NamedTuple):
    name: str
    help: str
    labels: tuple[str, ...] = ()


Series: TypeAlias = tuple[Family, tuple[str, ...]]

_CALLS = Family("quarry_client_calls", "Attempts to call meta and data nodes.", ("method",))
_LIMITED = Family("quarry_blocks_limited_jobs", "Jobs cut short by the limits of locks.", ("namespace",))
_LAPSED = Family("quarry_blocks_lapsed_jobs", "Loads that lost a leased hit.", ("namespace",))
_UNUSED = Family("quarry_blocks_unused_hits", "Blocks that were found and then not used.", ("namespace", "cause"))
# By the attribute that holds their value.
_OF_CONNECTION = {
    "retries": Family("quarry_client_retries", "Retries of calls, puts and reads."),
    "written_bytes": Family("quarry_client_fabric_written_bytes", "Bytes written to data nodes, all copies."),
    "read_bytes": Family("quarry_client_fabric_read_bytes", "Bytes read from data nodes."),
    "local_bytes": Family("quarry_client_local_path_bytes", "Bytes that took the local path."),
    "fabric_failures": Family("quarry_client_fabric_failures", "Reads and writes that failed."),
    "hedged_reads": Family("quarry_client_hedged_reads", "Late reads that were also sent to another copy."),
    "damaged_copies": Family("quarry_client_damaged_copies", "Copies that failed verification."),
}
_OF_JOBS = {
    attribute: Family(f"quarry_blocks_{name}", text, ("namespace", "kind"))
    for attribute, name, text in [
        ("jobs", "jobs", "Finished lookups, loads and stores."),
        ("errors", "failed_jobs", "Jobs with an error, which counts as a miss."),
        ("blocks", "requested", "Blocks that jobs named."),
        ("succeeded", "succeeded", "Blocks that were found, loaded or stored."),
        ("bytes", "bytes", "Bytes of the blocks that were loaded or stored."),
        ("seconds", "job_seconds", "The sum of the durations of jobs."),
    ]
}
FAMILIES = (_CALLS, _LIMITED, _LAPSED, _UNUSED, *_OF_CONNECTION.values(), *_OF_JOBS.values())


def of_connection(stats: Stats) -> dict[Series, float]:
    counts: dict[Series, float] = {(family, ()): getattr(stats, name) for name, family in _OF_CONNECTION.items()}
    counts.update({(_CALLS, (method,)): calls for method, calls in stats.calls.items()})
    return counts


def of_blocks(namespace: str, stats: BlockStats) -> dict[Series, float]:
    counts = of_connection(stats.connection) if stats.connection else {}
    counts[_LIMITED, (namespace,)] = stats.limited
    counts[_LAPSED, (namespace,)] = stats.lapsed
    counts.update({(_UNUSED, (namespace, cause)): blocks for cause, blocks in stats.unused.items()})
    for kind, jobs in {"lookup": stats.lookups, "load": stats.loads, "store": stats.stores}.items():
        counts.update({(family, (namespace, kind)): getattr(jobs, name) for name, family in _OF_JOBS.items()})
    return counts
