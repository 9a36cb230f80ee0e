"""A cluster in which the kernel limits each meta node: its memory by a control group, and its disk by a file system."""

import json
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from shlex import quote
from shutil import disk_usage
from typing import Any

from fleet.cluster import RAFT_ADMIN, Cluster
from fleet.disks import CGROUPS_V2, Disks, remove_group
from fleet.network import ADMIN_PORT, FIRST_NODE, METAS, Network
from fleet.options import MIB, Options
from fleet.sandbox import cleanup, sh
from harness.processes import STOP_TIMEOUT, Host

SHARD = 1
DATA_NODES = [FIRST_NODE, FIRST_NODE + 1]
# It holds all quotas, so that the teams compete only for the meta nodes.
REGION_MIB = 2048


class LimitedCluster(Cluster):
    def __init__(self, folder: str, memory_mib: int, disk_mib: int, settings: Sequence[str]) -> None:
        # A file system in memory would count against the node's limit of memory.
        self._images, self._disk_mib = Disks(folder).folder, disk_mib
        self._groups = {meta: _memory_group(f"{self._images.name}-{meta}", memory_mib) for meta in METAS}
        self._ended: list[subprocess.Popen[str]] = []
        """The processes that were stopped on purpose."""
        super().__init__(Network(Options()), settings=settings)

        for node in DATA_NODES:
            self.network.plug(node)
        self.add_nodes(DATA_NODES, REGION_MIB)

    def end(self, meta: int, how: signal.Signals) -> None:
        process = self.processes[meta]
        assert process.poll() is None, f"node {meta} has died"
        self._ended.append(process)
        process.send_signal(how)
        expected = -how if how == signal.SIGKILL else 0
        assert process.wait(STOP_TIMEOUT) == expected, f"node {meta} has died while it stopped"

    def start_again(self, *metas: int) -> None:
        for meta in metas:
            self._start("meta", meta)
        for meta in metas:
            self._wait_ready(meta)

    def deaths(self) -> list[str]:
        return [
            f"node {node} has died with status {process.returncode}"
            for node, process in self.processes.items()
            if process.poll() is not None and process not in self._ended
        ]

    def replicas(self) -> dict[int, dict[str, Any]]:
        """The status of the shard on each meta node that answers."""
        # The command fails while a node is down, but still reports the others.
        nodes = json.loads(sh(f"{RAFT_ADMIN} status -o json || true"))["metas"]
        return {it["node"]: group for it in nodes for group in it.get("groups", []) if group["group"] == SHARD}

    def metadata(self) -> str:
        """The MiB of metadata and of its budget. It asks each node only once, because any of them may be down."""
        addresses = (self.network.address(meta, ADMIN_PORT) for meta in METAS)
        pages = [sh(f"curl -s --max-time 2 --noproxy '*' http://{it}/metrics || true") for it in addresses]

        def highest(gauge: str) -> float:
            pattern = re.compile(rf"^quarry_meta_{gauge}\S* (.+)", re.M)
            return max(sum(map(float, pattern.findall(page))) for page in pages) / MIB

        return f"{highest('metadata_bytes'):3.0f} of {highest('metadata_budget_bytes'):.0f}"

    def memory_mib(self, meta: int) -> int:
        """The memory that the kernel cannot reclaim from this node, or 0 while it is stopped."""
        statistics = (self._groups[meta] / "memory.stat").read_text()
        return int(re.findall(r"^(?:rss|anon) (\d+)", statistics, re.M)[0]) // MIB

    def folder_mib(self, meta: int) -> int:
        return disk_usage(f"{meta}/data").used // MIB

    def _start(self, role: str, host: int) -> None:
        if role != "meta":
            super()._start(role, host)
            return

        if host not in self.processes:
            self._mount_disk(host)
        # The node reads its limit at its start, from /sys/fs/cgroup, which `ip netns exec` would hide.
        node = f"nsenter --net=/run/netns/h{host} quarry meta --config {host}/config.toml"
        script = f'echo $$ > "$0" && exec setsid {node}'
        place = Host(cleanup=None, log_folder=Path.cwd())
        self.processes[host] = place.start(str(host), "sh", "-c", script, self._groups[host] / "cgroup.procs").child

    def _mount_disk(self, meta: int) -> None:
        """The mount and its loop device end with the sandbox."""
        image, folder = quote(f"{self._images}/{meta}.img"), f"{meta}/data"
        sh(f"truncate --size {self._disk_mib}M {image} && mkfs.ext4 -q -m 0 -b 4096 {image}")
        sh(f"mkdir {folder} && mount -o loop {image} {folder} && chmod 700 {folder}")


def _memory_group(name: str, mib: int) -> Path:
    """Creates a control group whose processes have this much memory, and no swap."""
    if own := re.search(r"^\d+:memory:/(.*)", Path("/proc/self/cgroup").read_text(), re.M):
        # Below the caller's group, whose limit then still applies. Version 2 forbids that while it has processes.
        group = CGROUPS_V2 / "memory" / own[1] / name
        limit, swap = group / "memory.limit_in_bytes", group / "memory.swappiness"
    else:
        group = CGROUPS_V2 / name
        limit, swap = group / "memory.max", group / "memory.swap.max"
    group.mkdir()
    cleanup.callback(remove_group, group)

    if not limit.exists():
        raise SystemExit(f"limits of memory need the controller memory in {CGROUPS_V2}/cgroup.subtree_control")
    limit.write_text(str(mib * MIB))
    if swap.exists():
        swap.write_text("0")
    return group
