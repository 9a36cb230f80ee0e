"""Evaluates the installed network policies, because nothing in the tests' cluster enforces them."""

from commands import Object
from installed import get

Labels = dict[str, str]
CLIENT = {"quarry.io/client": "true"}
MONITOR = {"quarry.io/monitoring": "true"}


def assert_only_clients_are_admitted(namespace: str, labels: Labels) -> None:
    """The arguments describe a client's pod."""
    for name, ports in {"quarry-meta": {"grpc"}, "quarry-datanode": {"grpc", 7600}}.items():
        policy = get(f"networkpolicy {name}")
        assert _open_ports(policy, namespace, labels) == ports
        assert _open_ports(policy, namespace, {}) == set()
        assert _open_ports(policy, "strangers", labels) == set()
        assert _open_ports(policy, "monitoring", MONITOR) == {"admin"}


def _open_ports(policy: Object, namespace: str, labels: Labels) -> set[str | int]:
    ports: set[str | int] = set()
    for rule in policy["spec"]["ingress"]:
        if any(_is_peer(peer, namespace, labels) for peer in rule["from"]):
            ports.update(port["port"] for port in rule["ports"])
    return ports


def _is_peer(peer: Object, namespace: str, labels: Labels) -> bool:
    if not _selects(peer["podSelector"], labels):
        return False
    if "namespaceSelector" in peer:
        return _selects(peer["namespaceSelector"], {"kubernetes.io/metadata.name": namespace})
    return namespace == "quarry"


def _selects(selector: Object, labels: Labels) -> bool:
    for expression in selector.get("matchExpressions", []):
        assert expression["operator"] == "In"
        if labels.get(expression["key"]) not in expression["values"]:
            return False
    return all(labels.get(key) == value for key, value in selector.get("matchLabels", {}).items())
