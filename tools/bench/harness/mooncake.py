"""Starts the Mooncake Store that a benchmark compares Quarry with.

Its master keeps the index, and a store node is a client that lends memory. This module is also the program of such a
node: `python -m harness.mooncake MASTER LENT_BYTES`.
"""

import os
import sys
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from .network import LOOPBACK, free_ports
from .processes import Host, open_replies

# These are Mooncake's fastest ordinary settings for TCP. Without the pool, it opens a connection per transfer.
ENVIRONMENT = {"MC_TCP_ENABLE_CONNECTION_POOL": "1", "MC_LOG_LEVEL": "ERROR"}


def has_mooncake() -> bool:
    return find_spec("mooncake") is not None


def start_master(host: Host, port: int, *options: str, lease_ms: int | None = None) -> str:
    """Returns the master's address, once it listens."""
    package = find_spec("mooncake")
    if not package or not package.origin:
        raise SystemExit("Mooncake is missing: pip install mooncake-transfer-engine-non-cuda")
    flags = [f"--rpc_address={host.ip}", f"--rpc_port={port}", f"--metrics_host={LOOPBACK}", *options]
    if lease_ms is not None:
        flags.append(f"--default_kv_lease_ttl={lease_ms}")
    program = Path(package.origin).with_name("mooncake_master")
    host.start("mooncake-master", program, *flags).wait_for_port(host.ip, port)
    return f"{host.ip}:{port}"


def join_mooncake(master: str, lent_bytes: int, buffer_bytes: int, ip: str = LOOPBACK, **options: Any) -> Any:
    """Returns a client in this process, which listens on `ip`. The `options` go to its `setup`."""
    os.environ["MC_TCP_BIND_ADDRESS"] = ip
    from mooncake.store import MooncakeDistributedStore

    store = MooncakeDistributedStore()
    if code := store.setup(ip, "P2PHANDSHAKE", lent_bytes, buffer_bytes, "tcp", "", master, **options):
        raise RuntimeError(f"Mooncake's client could not join {master}: error {code}")
    return store


def start_mooncake(cleanup: ExitStack, memory_bytes: int = 1 << 30, nodes: int = 1) -> str:
    """Starts a master and its store nodes on loopback, and returns the master's address."""
    # The clients that the benchmark starts later inherit these settings.
    os.environ.update(ENVIRONMENT, GLOG_minloglevel="2", MC_TCP_BIND_ADDRESS=LOOPBACK)
    # `python -m` finds this package in its working folder.
    host = Host(cleanup, working_folder=Path(__file__).absolute().parents[1])
    port, metrics_port = free_ports(2)
    master = start_master(host, port, f"--metrics_port={metrics_port}")
    for _ in range(nodes):
        host.start("mooncake-node", sys.executable, "-m", __name__, master, str(memory_bytes)).read_line()
    return master


def _serve_as_node(master: str, lent_bytes: str) -> None:
    """Lends memory until the standard input ends."""
    replies = open_replies()
    _node = join_mooncake(master, int(lent_bytes), buffer_bytes=0)
    print("ready", file=replies)
    sys.stdin.read()


if __name__ == "__main__":
    _serve_as_node(*sys.argv[1:])
