"""The faults of a soak. They end early, and spare one meta node, so that no restart hides a leak."""

import time
from collections.abc import Callable
from signal import SIGKILL, SIGTERM

from fleet.network import METAS
from harness.waits import TIMEOUT, attempts, wait_until

from .cluster import SHARD, LimitedCluster


def play(cluster: LimitedCluster, seconds: float, say: Callable[[str], None]) -> None:
    """Runs beside a load of this many `seconds`."""
    time.sleep(seconds / 6)
    leader = _leader(cluster)
    cluster.end(leader, SIGKILL)
    cluster.start_again(leader)
    _wait_until_caught_up(cluster, leader)
    say(f"the leader, node {leader}, was killed and is back")

    time.sleep(seconds / 12)
    other = next(meta for meta in METAS if meta != leader)
    say(f"node {other} stops until the others have cut their logs")
    say(f"node {other} has caught up by {_catch_up_by_snapshot(cluster, other):,.0f} bytes of snapshots")


def restart_all(cluster: LimitedCluster) -> None:
    """Each node must start from its own folder, with the largest state."""
    for meta in METAS:
        cluster.end(meta, SIGKILL)
    cluster.start_again(*METAS)


def _catch_up_by_snapshot(cluster: LimitedCluster, meta: int) -> float:
    """Returns the bytes of the shard's snapshots that the node has received."""
    cluster.end(meta, SIGTERM)
    missed = max(it["last_log"] for it in cluster.replicas().values()) + 1
    for _ in attempts(TIMEOUT, pause=2):
        if sum(it["purged"] > missed for it in cluster.replicas().values()) == len(METAS) - 1:
            break
    else:
        raise TimeoutError(f"the logs still have entry {missed} after {TIMEOUT} s")

    cluster.start_again(meta)
    _wait_until_caught_up(cluster, meta)
    received = cluster.metric([meta], f'quarry_raft_snapshot_received_bytes_total.*group="{SHARD}"')
    assert received, f"node {meta} has caught up without a snapshot"
    return received


def _leader(cluster: LimitedCluster) -> int:
    for _ in attempts(TIMEOUT, pause=1):
        for meta, replica in cluster.replicas().items():
            if replica["role"] == "leader":
                return meta
    raise TimeoutError("the shard has no leader")


def _wait_until_caught_up(cluster: LimitedCluster, meta: int) -> None:
    goal = max(it["applied"] for it in cluster.replicas().values())
    wait_until(lambda: cluster.replicas().get(meta, {}).get("applied", 0) >= goal, f"node {meta} to catch up")
