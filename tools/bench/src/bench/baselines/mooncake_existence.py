"""Times Mooncake Store's existence checks as a baseline for `quarry bench lifecycle`.

Starts a master and a store node on loopback, writes 4 KiB values and prints "ready". For each line "SECONDS" on stdin,
it calls batch_is_exist with 100 keys for that long and prints one line of space-separated latencies in microseconds.
When stdin closes, it kills its child processes and exits.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from typing import Any

os.environ.setdefault("GLOG_minloglevel", "2")
os.environ.setdefault("MC_LOG_LEVEL", "ERROR")
os.environ.setdefault("MC_TCP_BIND_ADDRESS", "127.0.0.1")
HOST = "127.0.0.1"
SEGMENT_BYTES = 512 << 20
KEYS = 2000
BATCH = 100


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


def store(master: str, segment: int, buffer: int) -> Any:
    from mooncake.store import MooncakeDistributedStore

    instance = MooncakeDistributedStore()
    if instance.setup(HOST, "P2PHANDSHAKE", segment, buffer, "tcp", "", master):
        sys.exit("the store could not be set up")
    return instance


if sys.argv[1:2] == ["node"]:
    node = store(sys.argv[2], SEGMENT_BYTES, 0)
    print("ready", flush=True)
    sys.stdin.read()
    os._exit(0)

# Redirect stdout so that library output cannot mix with the results.
results = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)
folder = sys.argv[1]
children: list[subprocess.Popen[bytes]] = []


def start(command: list[str], name: str, **pipes: Any) -> Any:
    with open(os.path.join(folder, f"mooncake-{name}.log"), "w") as log:
        child = subprocess.Popen(command, stderr=log, **pipes)
    children.append(child)
    return child


def stop() -> None:
    for child in children:
        child.send_signal(signal.SIGKILL)
        child.wait()


try:
    port, metrics = free_port(), free_port()
    master = f"{HOST}:{port}"
    binary = os.path.join(os.path.dirname(sys.executable), "mooncake_master")
    options = [
        f"--rpc_port={port}",
        f"--rpc_address={HOST}",
        f"--metrics_host={HOST}",
        f"--metrics_port={metrics}",
        "--minloglevel=1",
    ]
    start([binary, *options], "master", stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    until = time.time() + 20
    while True:
        try:
            socket.create_connection((HOST, port), 0.2).close()
            break
        except OSError:
            if time.time() > until:
                sys.exit("the master did not start")
            time.sleep(0.05)
    node = start([sys.executable, __file__, "node", master], "node", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    while node.stdout.readline().strip() != b"ready":
        if node.poll() is not None:
            sys.exit("the store node did not start")
    client = store(master, 0, 64 << 20)
    keys = [f"block-{number}" for number in range(KEYS)]
    value = os.urandom(4096)
    for key in keys:
        if client.put(key, value):
            sys.exit(f"{key} could not be put")
    from importlib.metadata import distributions

    found = [it.version for it in distributions() if it.metadata["Name"].startswith("mooncake-transfer-engine")]
    print("ready", (found or ["of unknown version"])[0], file=results, flush=True)
    at = 0
    for line in sys.stdin:
        until = time.perf_counter() + float(line)
        took: list[float] = []
        while not took or time.perf_counter() < until:
            batch = keys[at : at + BATCH]
            at = (at + BATCH) % KEYS
            started = time.perf_counter()
            exists = client.batch_is_exist(batch)
            took.append(time.perf_counter() - started)
            if any(one != 1 for one in exists):
                sys.exit("a key that was put does not exist")
        print(" ".join(f"{it * 1e6:.2f}" for it in took), file=results, flush=True)
except BaseException as error:
    print(f"mooncake: {error!r}", file=sys.stderr, flush=True)
finally:
    # Mooncake's threads never finish, so a normal exit would hang.
    stop()
    os._exit(0)
