#!/usr/bin/env python3
"""Measures the disk tier of one data node. The needs are those of `scenario.py`, numpy, and loop devices for `frozen`.

load     a long prompt returns to memory after a restart, beside direct reads of the same files
restart  the prefix hits that remain after an orderly restart and after a kill, for blocks of two buffers in a group
frozen   the rate of puts into a full cache: without a disk, with one, and with a frozen one
memory   a meta node's memory per value that is only on disk
"""

import argparse
import json
import mmap
import os
import re
import shutil
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from fleet import sandbox
from fleet.cluster import BLOCKS, CLUSTER_FILE, CREDENTIALS, RAFT_ADMIN, Cluster
from fleet.figures import leading
from fleet.network import FIRST_NODE, METAS, Network
from fleet.options import MIB, Options
from fleet.sandbox import sh
from harness.waits import wait_until

BLOCK_BYTES, CALL_BLOCKS = 2 * MIB, 16
READ_BYTES, READERS = 4 * MIB, 4


class Rig:
    def __init__(self, folder: Path, memory_mib: int, disk_mib: int) -> None:
        network = Network(Options(copies=1))
        self.cluster, self.folder = Cluster(network, METAS[:1]), folder / "tier"
        network.plug(FIRST_NODE)
        self.folder.mkdir()
        # A node in service has touched its memory.
        os.environ["QUARRY_MEMORY__POPULATE"] = "true"
        disk = f'cache = {{ size = "{disk_mib}MiB", folder = "{self.folder}", writes_per_day = 0 }}'
        self.cluster.add_nodes([FIRST_NODE], memory_mib, 1, "", disk)
        self.cluster.create_namespaces(object_copies=1)
        self.data = np.random.default_rng(1).integers(0, 256, (CALL_BLOCKS, BLOCK_BYTES), "u1")

    def engine(self) -> Any:
        from quarry_store.blocks import BlockClient

        return BlockClient(CLUSTER_FILE, credentials=CREDENTIALS, budget=60)

    def store(self, engine: Any, keys: list[Any], buffers: int = 1) -> None:
        for at in range(0, len(keys), CALL_BLOCKS):
            some = keys[at : at + CALL_BLOCKS]
            blocks = [np.array_split(block, buffers) for block in self.data[: len(some)]]
            assert all(engine.store(some, blocks).wait().ok)

    def on_disk(self) -> int:
        return round(self.cluster.metric(METAS[:1], "quarry_meta_disk_values"))

    def restart(self) -> None:
        self.cluster.restart(FIRST_NODE)
        time.sleep(2)


def direct_rate(folder: Path, total: int) -> float:
    """Bytes per second of direct reads of the first `total` bytes of the tier's files."""

    def read(file: Path) -> int:
        descriptor, buffer = os.open(file, os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, READ_BYTES)
        done = sum(os.preadv(descriptor, [buffer], at) for at in range(0, file.stat().st_size, READ_BYTES))
        os.close(descriptor)
        return done

    files = sorted(folder.glob("segment-*"))
    began = time.monotonic()
    with ThreadPoolExecutor(READERS) as pool:
        done = sum(pool.map(read, files[: total // files[0].stat().st_size]))
    return done / (time.monotonic() - began)


def load(folder: Path) -> dict[str, Any]:
    rig, rounds = Rig(folder, 2048, 4096), []
    keys = [f"prompt-{it}" for it in range(512)]
    rig.store(rig.engine(), keys)
    for _ in range(3):
        rig.restart()
        engine = rig.engine()
        began = time.monotonic()
        found = engine.lookup(keys).wait()
        assert all(found.ok), f"{sum(found.ok)} hits of {rig.on_disk()} on disk: {found.error}"
        rate = len(keys) * BLOCK_BYTES / (time.monotonic() - began)
        rounds.append((rate, direct_rate(rig.folder, len(keys) * BLOCK_BYTES)))
        engine.close()
    loads, reads = (statistics.median(it) / 1e9 for it in zip(*rounds, strict=True))
    return {"load_gb_s": round(loads, 2), "direct_gb_s": round(reads, 2), "ratio": round(loads / reads, 2)}


def restart(folder: Path) -> dict[str, Any]:
    rig = Rig(folder, 2048, 8192)

    def store(name: str) -> list[list[Any]]:
        engine = rig.engine()
        prompts = [engine.keys(f"{name}-{prompt}-", map(str, range(32)), group="model") for prompt in range(12)]
        for keys in prompts:
            rig.store(engine, keys, buffers=2)
        return prompts

    def hits(prompts: list[list[Any]]) -> float:
        engine, found = rig.engine(), 0
        for keys in prompts:
            found += leading(list(engine.lookup(keys).wait().ok))
            engine.unlock(keys)
        return round(found / sum(map(len, prompts)), 3)

    prompts, began = store("orderly"), time.monotonic()
    rig.cluster.stop(FIRST_NODE)
    stop_seconds = time.monotonic() - began
    rig.cluster.revive(FIRST_NODE)
    time.sleep(2)
    figures = {"stop_s": round(stop_seconds, 1), "orderly": hits(prompts)}
    store("killed")
    rig.cluster.kill(FIRST_NODE)
    rig.cluster.revive(FIRST_NODE)
    time.sleep(2)
    recorded = rig.on_disk()
    values = connect().namespace(BLOCKS)
    found = sum(values.get(key) is not None for key in values.list())
    return {**figures, "recorded_at_kill": recorded, "read_after_kill": found}


def connect() -> Any:
    import quarry_store

    return quarry_store.connect(CLUSTER_FILE, credentials=CREDENTIALS)


def frozen(folder: Path) -> dict[str, Any]:
    sh(f"cd {folder}; truncate -s 3G image && mkfs.ext4 -q image && mkdir drive && mount -o loop image drive")
    rig, names, rates = Rig(folder / "drive", 1024, 2048), (f"block-{it}" for it in count()), {}
    engine = rig.engine()

    def rate(seconds: float) -> float:
        began, calls = time.monotonic(), 0
        while time.monotonic() - began < seconds:
            rig.store(engine, [next(names) for _ in range(CALL_BLOCKS)])
            calls += 1
        return round(calls * CALL_BLOCKS * BLOCK_BYTES / (time.monotonic() - began) / 1e9, 2)

    rate(3)
    rates["working_gb_s"] = rate(8)
    sh(f"fsfreeze --freeze {folder}/drive")
    try:
        rates["frozen_gb_s"] = rate(12)
        is_named = "does not answer in time" in sh(f"{RAFT_ADMIN} health 2>&1 || true")
    finally:
        sh(f"fsfreeze --unfreeze {folder}/drive")
    config = Path(f"{FIRST_NODE}/config.toml")
    config.write_text(re.sub("^cache = .*", "", config.read_text(), flags=re.M))
    rig.restart()
    sh(f"umount {folder}/drive")
    engine = rig.engine()
    rate(3)
    rates["no_disk_gb_s"] = rate(12)
    return {**rates, "ratio": round(rates["frozen_gb_s"] / rates["no_disk_gb_s"], 2), "health_names_it": is_named}


def memory(folder: Path) -> dict[str, Any]:
    rig, values, marks = Rig(folder, 128, 8192), connect().namespace(BLOCKS), []
    process = Path(f"/proc/{rig.cluster.processes[METAS[0]].pid}/status")
    for batch in range(1, 801):
        values.put_many({f"{batch:032}{it:032}": bytes(2048) for it in range(1000)})
        if batch % 10 == 0:
            wait_until(lambda: rig.cluster.metric(METAS[:1], "quarry_meta_disk_backlog") < 32 * MIB, "the spills")
        if batch in (200, 800):
            marks.append((rig.on_disk(), int(re.findall(r"RssAnon:\s*(\d+)", process.read_text())[0]) << 10))
    (few, small), (many, large) = marks
    return {"values": many, "bytes_per_value": round((large - small) / (many - few))}


def main() -> None:
    cases = {it.__name__: it for it in (load, restart, frozen, memory)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=cases)
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a folder on the disk [default: /var/tmp]")
    args = parser.parse_args()
    parent = args.dir.resolve()

    def benchmark() -> int:
        folder = Path(tempfile.mkdtemp(prefix="quarry-disk-", dir=parent))
        try:
            print(args.case, json.dumps(cases[args.case](folder)))
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        return 0

    sandbox.run(benchmark)


if __name__ == "__main__":
    main()
