"""Compares the Python client with the Rust client on one local cluster, and with Mooncake if it is installed.

The contenders take turns. Each cell is the median of the rounds. Needs numpy, and cargo for the Rust client.
"""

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
from statistics import median

import quarry_store

HERE = Path(__file__).absolute().parent
CONTENDERS = [sys.executable, str(HERE / "contenders.py")]
OPERATIONS = ["put", "get", "get_into"]
# Value size, values per call and values per round.
CASES = [(64 << 10, 1, 100), (64 << 10, 100, 1000), (1 << 20, 1, 100), (1 << 20, 100, 100)]
WARM_UP_ROUNDS = 2
TIMEOUT = 300
# Seconds until deleted memory can be granted again.
QUARANTINE = 10


class Process:
    def __init__(self, cleanup: ExitStack, *command: str | Path) -> None:
        self.child = subprocess.Popen(command, cwd=HERE, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        cleanup.enter_context(self.child)
        cleanup.callback(self.child.kill)

    def request(self, *case: int) -> list[float]:
        assert self.child.stdout
        print(*case, file=self.child.stdin, flush=True)
        if not select.select([self.child.stdout], [], [], TIMEOUT)[0] or not (line := self.child.stdout.readline()):
            raise SystemExit(f"no reply from {self.child.args!r}")
        return list(json.loads(line))


def start_quarry(cleanup: ExitStack, profile: str, memory_gib: int) -> dict[str, Process]:
    example = ["--locked", "--profile", profile, "--features", "command", "--example", "rust_contender"]
    subprocess.run(["cargo", "build", *example], cwd=HERE, check=True)
    cluster = cleanup.enter_context(quarry_store.up(data_nodes=1, memory=memory_gib << 30))
    with cluster.connect() as client:
        space = client.create_namespace("bench", copies=1)
        # The first touch of memory is slow in virtual machines, so fill most of it once.
        keys = [str(number) for number in range(memory_gib * 850)]
        space.put_many(dict.fromkeys(keys, bytes(1 << 20)), timeout=TIMEOUT)
        space.delete_many(keys)
        time.sleep(QUARANTINE)
    return {
        "Python": Process(cleanup, *CONTENDERS, "quarry", cluster.file),
        "Rust": Process(cleanup, "cargo", "run", "--quiet", *example, cluster.file),
    }


def start_mooncake(cleanup: ExitStack, package: Path) -> Process:
    os.environ.update(GLOG_minloglevel="2", MC_LOG_LEVEL="ERROR", MC_TCP_BIND_ADDRESS="127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        port, metrics = first.getsockname()[1], second.getsockname()[1]
    listen = [f"--rpc_port={port}", "--rpc_address=127.0.0.1", f"--metrics_port={metrics}", "--metrics_host=127.0.0.1"]
    Process(cleanup, package / "mooncake_master", *listen)
    for _ in range(10 * TIMEOUT):
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port), TIMEOUT):
            break
        time.sleep(0.1)
    Process(cleanup, *CONTENDERS, "mooncake-node", f"127.0.0.1:{port}").request()
    return Process(cleanup, *CONTENDERS, "mooncake", f"127.0.0.1:{port}")


def compare(contenders: dict[str, Process], rounds: int) -> None:
    print_row("case", *(f"{name} GiB/s" for name in contenders), *(f"÷ {name}" for name in list(contenders)[1:]))
    print_row("---", *["---:"] * (2 * len(contenders) - 1))
    for size, batch, count in CASES:
        seconds: dict[str, list[list[float]]] = {name: [] for name in contenders}
        for _ in range(WARM_UP_ROUNDS + rounds):
            for name, process in contenders.items():
                seconds[name].append(process.request(size, batch, count))
        for index, operation in enumerate(OPERATIONS):
            rates = [size * count / 2**30 / median(it[index] for it in own[-rounds:]) for own in seconds.values()]
            ratios = (f"{rates[0] / rate:.2f}" for rate in rates[1:])
            print_row(f"{operation} {batch} x {size >> 10} KiB", *(f"{rate:.3g}" for rate in rates), *ratios)


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--profile", default="wheel", help="the Cargo profile of the Rust client")
    parser.add_argument("--memory-gib", type=int, default=8, help="deleted values occupy it for some seconds")
    arguments = parser.parse_args()
    with ExitStack() as cleanup:
        contenders = start_quarry(cleanup, arguments.profile, arguments.memory_gib)
        if (mooncake := find_spec("mooncake")) and mooncake.origin:
            contenders["Mooncake"] = start_mooncake(cleanup, Path(mooncake.origin).parent)
        compare(contenders, arguments.rounds)


if __name__ == "__main__":
    main()
