"""Quarry's nodes on the hosts of the model, set up with an operator's commands. A node has the number of its host."""

import json
import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path

from harness.waits import TIMEOUT, wait_until

from .disks import Disks
from .network import ADMIN_PORT, METAS, Network
from .options import MIB, OBJECT_COPIES
from .sandbox import retry, sh

CLUSTER_FILE, CREDENTIALS = "cluster.toml", "client.pem"
DURABLE, MODELS = "durable", "models"
BLOCKS, OBJECTS = "kv", "objects"
ORIGIN = Path("origin") / OBJECTS
AS_ADMIN = f"env QUARRY_CLUSTER={CLUSTER_FILE} QUARRY_CREDENTIALS=admin.pem"
RAFT_ADMIN = f"{AS_ADMIN} raft-admin"
# The scrub's default rate is small for a real disk, but would take all of a slowed one.
JOURNAL_ON_DISK = 'journal = { size = "8GiB", scrub_rate = 0 }'
FOLDER_IN_MEMORY = "metadata.allow_volatile = true"
JOURNAL_IN_MEMORY = 'journal = { size = "1GiB", allow_volatile = true }'


class Cluster:
    def __init__(
        self, network: Network, metas: tuple[int, ...] = METAS, disks: Disks | None = None, settings: Sequence[str] = ()
    ) -> None:
        """Starts the meta nodes with `settings` and unlimited links. Without `disks`, all files are in memory."""
        self.network, self.options, self.disks = network, network.options, disks
        self.processes: dict[int, subprocess.Popen[str]] = {}
        self.wrapper: list[str] = []
        """A command that runs the nodes which start from now on."""
        self._place_on_disk(ORIGIN.parent)
        ORIGIN.mkdir(parents=True)
        names = "\n".join(re.findall(r"^(?:uuid|root) = .*", sh("quarry keys root --out root.key"), re.M))
        addresses = json.dumps([network.address(meta) for meta in metas])
        Path(CLUSTER_FILE).write_text(f"version = 1\n{names}\nmetas = {addresses}\n")
        sh("quarry keys client --root root.key --role admin --name admin --out admin.pem")
        allowed = [BLOCKS, OBJECTS, DURABLE, MODELS] if self.options.limited else []
        limit = " ".join(f"--namespace {name}" for name in allowed)
        sh(f"quarry keys client --root root.key --role writer --role reader --name client {limit} --out {CREDENTIALS}")
        plan = ["version = 1", names.replace("uuid =", "cluster ="), f"shards = {self.options.shards}"]
        for meta in metas:
            network.plug(meta)
            self._create("meta", meta, [f"raft.shards = {self.options.shards}", FOLDER_IN_MEMORY, *settings])
            [certificate] = re.findall("^certificate = .*", Path(f"{meta}/node.key").read_text(), re.M)
            plan += ["[[metas]]", f"node = {meta}", f'address = "{network.address(meta)}"', certificate]
        Path("plan.toml").write_text("\n".join(plan))
        retry(f"{RAFT_ADMIN} bootstrap --plan plan.toml")

    def add_nodes(self, nodes: list[int], mib: int, regions: int = 1, *more: str) -> None:
        """Starts a data node with `regions` of `mib` on each of these hosts, and waits until all are ready.

        In the settings `more`, NODE stands for the node's number.
        """
        for node in nodes:
            settings = [
                f"memory = {{ region_bytes = {[mib * MIB] * regions}, populate = false }}",
                f'fabric.bind = "{self.network.ip(node)}"',
                f'labels.host = "h{node}"',
                JOURNAL_ON_DISK if self.disks else JOURNAL_IN_MEMORY,
                'origin.folder = "../origin"',
                'cache.drain_timeout = "0s"',
                *(setting.replace("NODE", str(node)) for setting in more),
            ]
            self._create("datanode", node, settings)
        for node in nodes:
            self._wait_ready(node)

    def create_namespaces(self, object_copies: int = OBJECT_COPIES) -> None:
        copies, least = self.options.copies, self.options.least or self.options.copies
        retry(f"{AS_ADMIN} quarry namespace create {BLOCKS} --copies {copies} --min-copies {least}")
        self.create_objects(OBJECTS, object_copies)

    def create_objects(self, name: str, copies: int = OBJECT_COPIES) -> None:
        (ORIGIN.parent / name).mkdir(exist_ok=True)
        retry(f"{AS_ADMIN} quarry namespace create {name} --class objects --upload manual --copies {copies}")

    def drain(self, node: int) -> None:
        """Waits until the node is empty."""
        sh(f"{RAFT_ADMIN} node drain {node} --wait 5m")

    def stop(self, node: int) -> None:
        self.processes[node].terminate()
        self.processes[node].wait(TIMEOUT)

    def restart(self, node: int) -> None:
        self.stop(node)
        self.revive(node)

    def revive(self, node: int) -> None:
        self._start("datanode", node)
        self._wait_ready(node)

    def kill(self, node: int) -> None:
        """Kills a data node, and waits until the cluster has declared it dead."""
        self.processes[node].kill()
        wait_until(lambda: self._states()[node] == "dead", f"the death of node {node}")

    def metrics(self, host: int) -> str:
        return self._get(host, "metrics")

    def metric(self, hosts: Iterable[int], prefix: str) -> float:
        """The sum of the series whose lines match the pattern `prefix`."""
        lines = (line for host in hosts for line in self.metrics(host).splitlines())
        return sum(float(line.split()[-1]) for line in lines if re.match(prefix, line))

    def _states(self) -> dict[int, str]:
        return {it["node"]: it["state"] for it in json.loads(retry(f"{RAFT_ADMIN} node list -o json"))["data_nodes"]}

    def _create(self, role: str, host: int, settings: list[str]) -> None:
        network = self.network
        sh(f"quarry keys node --root root.key --role {role} --id {host} --address {network.ip(host)} --out {host}")
        lines = ["version = 1", *settings, f'admin.listen = "{network.address(host, ADMIN_PORT)}"', "[node]"]
        lines += [f'cluster = "../{CLUSTER_FILE}"', 'key = "node.key"', 'data_dir = "data"']
        Path(f"{host}/config.toml").write_text("\n".join([*lines, f'listen = "{network.address(host)}"']))
        if role == "datanode":
            self._place_on_disk(Path(f"{host}/data"))
        self._start(role, host)

    def _place_on_disk(self, folder: Path) -> None:
        if self.disks:
            (self.disks.folder / folder).mkdir(mode=0o700, parents=True)
            folder.symlink_to(self.disks.folder / folder)

    def _start(self, role: str, host: int) -> None:
        command = [*self.wrapper, "quarry", role, "--config", f"{host}/config.toml"]
        self.processes[host] = self.network.host(host).start(str(host), *command).child

    def _wait_ready(self, node: int) -> None:
        self._get(node, "readyz")

    def _get(self, host: int, page: str) -> str:
        return retry(f"curl -sfg --max-time 5 --noproxy '*' http://{self.network.address(host, ADMIN_PORT)}/{page}")
