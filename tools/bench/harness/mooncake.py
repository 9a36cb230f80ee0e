"""Starts the Mooncake Store that a benchmark compares Quarry with.

Its master keeps the index, and a store node is a client that lends memory. This module is also the program of such a
node: `python -m harness.mooncake MASTER LENT_BYTES`.

On an engine's own host, Mooncake has two modes that copy memory instead of using TCP. The engine lends a *segment*
itself, which ends with it. Or the host's *daemon* lends the memory, and maps the engine's buffers.
"""

import ctypes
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
# Makes a process copy from and to its own segment. It does not affect transfers between processes.
LOCAL_COPIES = {"MC_STORE_MEMCPY": "1"}


def has_mooncake() -> bool:
    return find_spec("mooncake") is not None


def _program(name: str) -> Path:
    package = find_spec("mooncake")
    if not package or not package.origin:
        raise SystemExit("Mooncake is missing: pip install mooncake-transfer-engine-non-cuda")
    return Path(package.origin).with_name(name)


def start_master(host: Host, port: int, *options: str, lease_ms: int | None = None) -> str:
    """Returns the master's address, once it listens."""
    flags = [f"--rpc_address={host.ip}", f"--rpc_port={port}", f"--metrics_host={LOOPBACK}", *options]
    if lease_ms is not None:
        flags.append(f"--default_kv_lease_ttl={lease_ms}")
    host.start("mooncake-master", _program("mooncake_master"), *flags).wait_for_port(host.ip, port)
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


def start_for_own_segment(cleanup: ExitStack) -> str:
    """Starts a master whose client will lend the memory itself, and returns its address."""
    os.environ.update(LOCAL_COPIES)
    return start_mooncake(cleanup, nodes=0)


def start_daemon(cleanup: ExitStack, memory_bytes: int) -> str:
    """Starts a master and this host's daemon, and returns the daemon's address."""
    master = start_for_own_segment(cleanup)
    [port] = free_ports(1)
    flags = [f"--host={LOOPBACK}", f"--port={port}", f"--master_server_address={master}"]
    flags += ["--metadata_server=P2PHANDSHAKE", f"--global_segment_size={memory_bytes}", f"--threads={os.cpu_count()}"]
    Host(cleanup).start("mooncake-daemon", _program("mooncake_client"), *flags).wait_for_port(LOOPBACK, port)
    return f"{LOOPBACK}:{port}"


def join_daemon(address: str, pool_bytes: int, buffer_bytes: int) -> Any:
    """Returns a client of the daemon. It can register only `shared_memory`."""
    from mooncake.store import MooncakeDistributedStore

    store = MooncakeDistributedStore()
    if code := store.setup_dummy(pool_bytes, buffer_bytes, address):
        raise RuntimeError(f"Mooncake's client could not join the daemon at {address}: error {code}")
    return store


def shared_memory(size: int) -> memoryview:
    """Returns memory that the daemon can map. It is never freed."""
    from mooncake.store import MooncakeHostMemAllocator

    return memoryview((ctypes.c_char * size).from_address(MooncakeHostMemAllocator().alloc(size)))


def _serve_as_node(master: str, lent_bytes: str) -> None:
    """Lends memory until the standard input ends."""
    replies = open_replies()
    _node = join_mooncake(master, int(lent_bytes), buffer_bytes=0)
    print("ready", file=replies)
    sys.stdin.read()


if __name__ == "__main__":
    _serve_as_node(*sys.argv[1:])
