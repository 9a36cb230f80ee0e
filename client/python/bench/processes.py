"""The child processes of the benchmarks. Each ends with the `ExitStack` that it was started in."""

import argparse
import json
import os
import select
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path

HERE = Path(__file__).absolute().parent
CONTENDERS = [sys.executable, str(HERE / "contenders.py")]
TIMEOUT = 300
LOOPBACK = "127.0.0.1"
# Seconds until Quarry can grant deleted memory again. That takes up to 12 s after reads.
QUARANTINE = 13


class Process:
    def __init__(self, cleanup: ExitStack, *command: str | Path) -> None:
        self.child = subprocess.Popen(command, cwd=HERE, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        cleanup.enter_context(self.child)
        cleanup.callback(self.child.kill)

    def request(self, *case: int) -> list[float]:
        print(*case, file=self.child.stdin, flush=True)
        return list(json.loads(self.read_line()))

    def read_line(self) -> str:
        assert self.child.stdout
        if not select.select([self.child.stdout], [], [], TIMEOUT)[0] or not (line := self.child.stdout.readline()):
            raise SystemExit(f"no reply from {self.child.args!r}")
        return str(line)

    def wait_for_port(self, port: int) -> None:
        deadline = time.monotonic() + TIMEOUT
        while self.child.poll() is None and time.monotonic() < deadline:
            with suppress(ConnectionRefusedError), socket.create_connection((LOOPBACK, port), TIMEOUT):
                return
            time.sleep(0.1)
        raise SystemExit(f"{self.child.args!r} does not listen on port {port}")


def free_ports(count: int) -> list[int]:
    with ExitStack() as sockets:
        return [sockets.enter_context(socket.create_server((LOOPBACK, 0))).getsockname()[1] for _ in range(count)]


def start_redis(cleanup: ExitStack, *more: str) -> int:
    """Starts a server without persistence, and returns its port."""
    [port] = free_ports(1)
    options = ["--bind", LOOPBACK, "--port", str(port), "--save", "", "--loglevel", "warning", *more]
    Process(cleanup, "redis-server", *options).wait_for_port(port)
    return port


def start_mooncake(cleanup: ExitStack, memory_bytes: int = 1 << 30, nodes: int = 1) -> str:
    """Starts a master and its store nodes, and returns the master's address."""
    package = find_spec("mooncake")
    assert package
    assert package.origin
    os.environ.update(GLOG_minloglevel="2", MC_LOG_LEVEL="ERROR", MC_TCP_BIND_ADDRESS=LOOPBACK)
    # Without the pool, Mooncake opens a connection per transfer.
    os.environ["MC_TCP_ENABLE_CONNECTION_POOL"] = "1"
    port, metrics = free_ports(2)
    rpc = [f"--rpc_port={port}", f"--rpc_address={LOOPBACK}"]
    master = Path(package.origin).with_name("mooncake_master")
    Process(cleanup, master, *rpc, f"--metrics_port={metrics}", f"--metrics_host={LOOPBACK}").wait_for_port(port)
    for _ in range(nodes):
        Process(cleanup, *CONTENDERS, "mooncake-node", f"{LOOPBACK}:{port}", str(memory_bytes)).request()
    return f"{LOOPBACK}:{port}"


def output_file(text: str) -> Path:
    """Checks the path of a result before the benchmark runs."""
    if not Path(text).parent.is_dir():
        raise argparse.ArgumentTypeError(f"there is no folder {Path(text).parent}")
    return Path(text)
