#!/usr/bin/env python3
"""Measures a meta node's memory per value that is only in the disk tier. The needs are those of `scenario.py`."""

import argparse
import json
import os
import re
import tempfile
from pathlib import Path

import quarry_store
from fleet import sandbox
from fleet.cluster import BLOCKS, CLUSTER_FILE, CREDENTIALS, Cluster
from fleet.network import FIRST_NODE, METAS, Network
from fleet.options import MIB, Options
from harness.waits import wait_until

MEMORY_MIB, DISK_MIB = 128, 8192
# The figure is the growth between these two batches, which leaves out the node's fixed memory.
MARKS = (200, 800)


def start(folder: str) -> Cluster:
    network = Network(Options(copies=1))
    cluster = Cluster(network, METAS[:1])
    network.plug(FIRST_NODE)
    # A node in service has touched its memory.
    os.environ["QUARRY_MEMORY__POPULATE"] = "true"
    disk = f'cache = {{ size = "{DISK_MIB}MiB", folder = "{folder}", writes_per_day = 0 }}'
    cluster.add_nodes([FIRST_NODE], MEMORY_MIB, 1, disk)
    cluster.create_namespaces(object_copies=1)
    return cluster


def measure(cluster: Cluster) -> dict[str, int]:
    values, marks = quarry_store.connect(CLUSTER_FILE, credentials=CREDENTIALS).namespace(BLOCKS), []
    process = Path(f"/proc/{cluster.processes[METAS[0]].pid}/status")
    for batch in range(1, MARKS[-1] + 1):
        values.put_many({f"{batch:032}{it:032}": bytes(2048) for it in range(1000)})
        if batch % 10 == 0:
            wait_until(lambda: cluster.metric(METAS[:1], "quarry_meta_disk_backlog") < 32 * MIB, "the spills")
        if batch in MARKS:
            on_disk = round(cluster.metric(METAS[:1], "quarry_meta_disk_values"))
            marks.append((on_disk, int(re.findall(r"RssAnon:\s*(\d+)", process.read_text())[0]) << 10))
    (few, small), (many, large) = marks
    return {"values": many, "bytes_per_value": round((large - small) / (many - few))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a folder on the disk [default: /var/tmp]")
    args = parser.parse_args()
    parent = args.dir.resolve()

    def benchmark() -> int:
        with tempfile.TemporaryDirectory(prefix="quarry-disk-", dir=parent, ignore_cleanup_errors=True) as folder:
            print(json.dumps(measure(start(folder))))
        return 0

    sandbox.run(benchmark)


if __name__ == "__main__":
    main()
