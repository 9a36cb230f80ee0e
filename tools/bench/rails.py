#!/usr/bin/env python3
"""Measures one client and one data node over one rail and over several, and then cuts a rail under load.

Each rail is a veth pair with a rate limit, and carries TCP. Calls use a further, unlimited link. The needs are those of
`scenario.py`. The cut drops the packets of rail 0 silently, so neither end loses its link.
"""

import argparse
import json
import os
import subprocess
import threading
import time
from collections.abc import Callable
from itertools import count

from fleet import sandbox
from fleet.cluster import BLOCKS, CLUSTER_FILE, CREDENTIALS, OBJECTS, RAFT_ADMIN, Cluster
from fleet.model import SETTLE_SECONDS
from fleet.network import FIRST_NODE, METAS, Network
from fleet.options import MIB, Options
from fleet.sandbox import sh

CALL_BYTES = 32 * MIB


class Load:
    """The calls of a client that may use the first `rails` rails. Each moves `CALL_BYTES`."""

    def __init__(self, rails: int, block_bytes: int) -> None:
        import quarry_store

        os.environ["QUARRY_RAILS"] = ",".join(f"rail{rail}" for rail in range(rails))
        client = quarry_store.connect(CLUSTER_FILE, credentials=CREDENTIALS)
        self.blocks, self.objects = client.namespace(BLOCKS), client.objects(OBJECTS)
        self.data, self.target = memoryview(os.urandom(CALL_BYTES)), memoryview(bytearray(CALL_BYTES))
        self.rows = [slice(at, at + block_bytes) for at in range(0, CALL_BYTES, block_bytes)]
        self.names = (f"{rails}-{number}" for number in count())
        self.block_name = self.object_name = ""
        self.calls: dict[str, Callable[[], None]] = {
            it.__name__: it for it in (self.put, self.get, self.save, self.load)
        }

    def put(self) -> None:
        self.block_name = next(self.names)
        self.blocks.put_many([(f"{self.block_name}/{row.start}", self.data[row]) for row in self.rows])

    def get(self) -> None:
        self.blocks.get_into_many([(f"{self.block_name}/{row.start}", self.target[row]) for row in self.rows])
        assert self.target.tobytes() == self.data.obj

    def save(self) -> None:
        if self.object_name:
            self.objects.delete(self.object_name)
        self.object_name = next(self.names)
        self.objects.put(self.object_name, self.data, copies=1)

    def load(self) -> None:
        self.objects.get_into(self.object_name, self.target)
        assert self.target.tobytes() == self.data.obj

    def rate(self, verb: str, seconds: float) -> float:
        """MB/s, after one call that opens the connections."""
        self.calls[verb]()
        began, calls = time.monotonic(), 0
        while time.monotonic() - began < seconds:
            self.calls[verb]()
            calls += 1
        return calls * CALL_BYTES / (time.monotonic() - began) / 1e6


def start(args: argparse.Namespace) -> None:
    network = Network(Options())
    cluster = Cluster(network, METAS[:1])
    network.plug(FIRST_NODE)
    bucket = f"root tbf rate {args.mbit}mbit burst 128kb latency 50ms"
    for rail in range(args.rails):
        sh(f"""set -e
            ip link add rail{rail} mtu 9000 type veth peer name rail{rail} mtu 9000 netns h{FIRST_NODE}
            for end in '1 -n h{FIRST_NODE}' 2; do
                set -- $end; host=$1; shift
                ip "$@" address add 10.10.{rail}.$host/24 dev rail{rail}
                ip "$@" link set rail{rail} up
                tc "$@" qdisc add dev rail{rail} {bucket}
            done""")
    sh(f"sysctl net.ipv4.tcp_congestion_control={network.options.tcp}")
    cluster.add_nodes([FIRST_NODE], 2048, fabric='fabric.rails = ["10.10.0.0/16"]')
    cluster.create_namespaces(object_copies=1)
    time.sleep(SETTLE_SECONDS)


def cut_a_rail(load: Load, verb: str) -> dict[str, object]:
    """Repeats a call while rail 0 fails. A failed call raises."""
    drops = "iifname rail0 drop; }; chain out { type filter hook output priority 0; oifname rail0 drop;"
    cut = threading.Timer(
        0.1, sh, [f"nft 'table ip cut {{ chain in {{ type filter hook input priority 0; {drops} }}; }}'"]
    )
    cut.start()
    seconds = []
    for _ in range(4):
        began = time.monotonic()
        load.calls[verb]()
        seconds.append(round(time.monotonic() - began, 2))
    cut.join()
    health = subprocess.run(f"{RAFT_ADMIN} health", shell=True, text=True, capture_output=True).stdout
    sh("nft delete table ip cut")
    # The longest pause between two probes, and one probe.
    time.sleep(5)
    return {"seconds": seconds, "health_names_it": "rail 0 of data node" in health, "after": round(load.rate(verb, 1))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rails", type=int, default=4, choices=range(2, 9), help="[default: 4]")
    parser.add_argument("--mbit", type=int, default=400, help="Mbit/s of a rail [default: 400]")
    parser.add_argument("--block", type=int, default=1024, help="KiB per block [default: 1024]")
    parser.add_argument("--seconds", type=float, default=2.0, help="per figure [default: 2]")
    args = parser.parse_args()

    def benchmark() -> int:
        start(args)
        one, several = Load(1, args.block << 10), Load(args.rails, args.block << 10)
        for verb in one.calls:
            rates = [load.rate(verb, args.seconds) for load in (one, several)]
            figures = {"one_mb_s": round(rates[0]), "all_mb_s": round(rates[1]), "ratio": round(rates[1] / rates[0], 2)}
            print(verb, json.dumps(figures), flush=True)
        for verb in several.calls:
            print(f"{verb} with a cut", json.dumps(cut_a_rail(several, verb)), flush=True)
        return 0

    sandbox.run(benchmark)


if __name__ == "__main__":
    main()
