"""Looks at the Quarry that is installed in the namespace `quarry`."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from commands import Object, sh, wait_until

ADMIN_PORTS = {"meta": 7401, "datanode": 7501}


def get(what: str, namespace: str = "quarry") -> Object:
    return dict(json.loads(sh(f"kubectl -n {namespace} get {what} -o json")))


def pods(components: str = "meta, datanode") -> dict[str, Object]:
    found = get(f"pods -l 'app.kubernetes.io/component in ({components})'")["items"]
    return {pod["metadata"]["name"]: pod for pod in found}


def container(pod: Object) -> Object:
    """Returns the status of a pod's only container."""
    return dict(pod["status"].get("containerStatuses", [{}])[0])


def is_ready(pod: Object) -> bool:
    return bool(container(pod).get("ready")) and "deletionTimestamp" not in pod["metadata"]


def metric(pod: Object, name: str) -> float:
    port = ADMIN_PORTS[pod["metadata"]["labels"]["app.kubernetes.io/component"]]
    metrics = sh(f"curl --fail --max-time 10 http://{pod['status']['podIP']}:{port}/metrics")
    (value,) = re.findall(rf"^{name} (.*)", metrics, re.MULTILINE)
    return float(value)


def assert_upgraded_in_order(image: str) -> None:
    assert {pod["spec"]["containers"][0]["image"] for pod in pods().values()} == {image}
    last_meta_node = max(container(pod)["state"]["running"]["startedAt"] for pod in pods("meta").values())
    assert all(pod["metadata"]["creationTimestamp"] > last_meta_node for pod in pods("datanode").values())


@contextmanager
def no_restarts() -> Iterator[None]:
    before = {container(pod)["containerID"] for pod in pods().values()}
    yield
    assert before <= {container(pod)["containerID"] for pod in pods().values()}, "a node has restarted"


@contextmanager
def renewed_in_place() -> Iterator[None]:
    def expiries() -> list[float]:
        return [metric(pod, "quarry_tls_certificate_expiry_time_seconds") for pod in pods().values()]

    before = max(expiries())
    with no_restarts():
        yield
        wait_until("all nodes use new certificates", lambda: min(expiries()) > before)


class Admin:
    """Runs commands from outside the pods, with the keys in a folder."""

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder).resolve()

    def run(self, command: str, credentials: str = "admin.pem", stdin: str = "") -> str:
        variables = f"QUARRY_CLUSTER={self.folder}/cluster.toml QUARRY_CREDENTIALS={self.folder}/{credentials}"
        return sh(f"export {variables}; {command}", stdin)

    def data_nodes(self) -> dict[str, Object]:
        """Returns the data nodes by their pods."""
        nodes = json.loads(self.run("raft-admin node list -o json"))["data_nodes"]
        by_pod = {node["address"].split(".")[0]: node for node in nodes}
        assert len(by_pod) == len(nodes), f"two nodes have one pod: {nodes}"
        return by_pod

    def voters(self) -> set[int]:
        members = json.loads(self.run("raft-admin member list -o json"))["members"]
        return {member["node"] for member in members if member["role"] == "voter"}

    def health(self) -> Object:
        return dict(json.loads(self.run("raft-admin health -o json || true")))

    def wait_until_whole(self) -> None:
        """Waits until all pods are ready, all data nodes take values, and the cluster is healthy."""
        wanted = sum(role["spec"]["replicas"] for role in get("statefulsets")["items"])
        wait_until("all pods are ready", lambda: sum(map(is_ready, pods().values())) == wanted)
        wait_until("all nodes are alive", lambda: {node["state"] for node in self.data_nodes().values()} == {"alive"})
        wait_until("the cluster is healthy", lambda: self.run("raft-admin health"))

    def assert_hosts_are_machines(self) -> None:
        labels = {name: (node["host"], node["zone"]) for name, node in self.data_nodes().items()}
        assert labels == {name: (pod["spec"]["nodeName"], "") for name, pod in pods("datanode").items()}
