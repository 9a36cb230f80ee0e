"""Starts the Redis server that a benchmark compares Quarry with."""

from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from shutil import which
from tempfile import TemporaryDirectory

from .network import free_ports
from .processes import Host

# Each write is synced before its reply, and no rewrite of the file competes for the disk.
DURABLE = ("--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0")


def has_redis() -> bool:
    return bool(find_spec("redis") and which("redis-server"))


def start_server(host: Host, port: int, *options: str, memory_bytes: int | None) -> None:
    """Starts a server without snapshots. It evicts by LRU above `memory_bytes`, if that is given."""
    command = ["redis-server", "--bind", host.ip, "--port", str(port), "--save", "", *options]
    if memory_bytes is not None:
        command += ["--maxmemory", str(memory_bytes), "--maxmemory-policy", "allkeys-lru"]
    host.start("redis", *command).wait_for_port(host.ip, port)


def start_redis(cleanup: ExitStack, memory_bytes: int | None = None, is_durable: bool = False) -> int:
    """Starts a server on loopback, and returns its port."""
    [port] = free_ports(1)
    # Redis would load a dump.rdb that lies in the user's working folder.
    host = Host(cleanup, working_folder=Path(cleanup.enter_context(TemporaryDirectory(prefix="redis-"))))
    start_server(host, port, "--loglevel", "warning", *(DURABLE if is_durable else ()), memory_bytes=memory_bytes)
    return port
