#!/usr/bin/env python3
"""Records the folder of a small cluster with the programs of a release, for the tests of `recorded.rs`.

    tests/e2e/recorded/record.py FOLDER_OF_THE_PROGRAMS RELEASE

The archive `RELEASE.tar.gz` has a folder of `quarry up` with one meta node and two data nodes, a `backup`, and the
expected `contents.json`. Keys under `early/` are in snapshots, and those under `late/` only in the log. If the release
can encrypt, all nodes but data node 102 do. That node is killed, so its journal has to be replayed.
The model `early` is in a durable namespace, and `late` in one of the class `memory`, where only its head lasts.
"""

import json
import math
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

META, STOPPED, KILLED = "meta-1", "data-101", "data-102"
TIMEOUT_SECONDS = 120
# Between them, these tensors have each kind of grid, and packs of several layers.
TENSORS = {
    "layers.0.gate_up_proj": [33, 130],
    "layers.1.gate_up_proj": [33, 130],
    "layers.0.experts": [5, 17, 50],
    "layers.0.o_proj": [65, 64],
    "norm": [64],
    "scale": [],
}


def wait_until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.2)


class Cluster:
    """The processes and commands of one release."""

    def __init__(self, programs: Path, folder: Path) -> None:
        self.programs, self.folder = programs, folder
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def has(self, command: str, word: str) -> bool:
        return word in subprocess.check_output([self.programs / "quarry", *command.split(), "--help"], text=True)

    def attempt(self, command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        program, *args = command.split()
        args += ["--cluster", str(self.folder / "cluster.toml"), "-o", "json"]
        if "--timeout" not in args:
            args += ["--timeout", f"{TIMEOUT_SECONDS}s"]
        return subprocess.run(
            [self.programs / program, *args], input=stdin, capture_output=True, text=True, check=False
        )

    def run(self, command: str, stdin: str = "") -> str:
        done = self.attempt(command, stdin)
        if done.returncode:
            sys.exit(f"{command}: {done.stderr}")
        return done.stdout

    def create(self) -> None:
        ready = self.folder.with_name("ready")
        args = ["--metas", "1", "--data-nodes", "2", "--region", "128MiB"]
        for option in (["--shards", "2"], ["--disk", "64MiB"], ["--encrypt"]):
            if self.has("up", option[0]):
                args += option
        command = [str(self.programs / "quarry"), "up", "--dir", str(self.folder), "--ready-file", str(ready), *args]
        self.running["up"] = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        wait_until("the cluster is ready", ready.exists)
        self.stop("up", signal.SIGINT)

        config = self.folder / KILLED / "config.toml"
        if "--encrypt" in args:
            config.write_text(re.sub(r"\[encryption\]\n.*\n", "", config.read_text()))
            shutil.rmtree(self.folder / KILLED / "data")
        if self.has("namespace create", "objects"):
            for node in (STOPPED, KILLED):
                with (self.folder / node / "config.toml").open("a") as file:
                    file.write('\n[journal]\nsize = "32MiB"\n')

    def start(self, node: str, *settings: str) -> None:
        role = "meta" if node == META else "datanode"
        command = ["env", *settings, str(self.programs / "quarry"), role, "--config", "config.toml"]
        with (self.folder / node / "log").open("a") as log:
            self.running[node] = subprocess.Popen(command, cwd=self.folder / node, stdout=log, stderr=log)

    def stop(self, node: str, how: signal.Signals) -> None:
        process = self.running.pop(node)
        process.send_signal(how)
        process.wait(TIMEOUT_SECONDS)

    def metric(self, name: str) -> float:
        """Sums the meta node's series of one name."""
        address = re.findall(r"admin=(\S+)", (self.folder / META / "log").read_text())[-1]
        with closing(HTTPConnection(address)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name + "{"))

    def snapshots(self) -> set[Path]:
        return set((self.folder / META).glob("data/raft/snapshots/*/*.snap"))


class Writer:
    """Writes to a cluster, and notes what it must hold. The bytes of a value are its text, repeated."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.namespaces: dict[str, dict[str, Any]] = {}

    def create(self, name: str, kind: str, copies: int, options: str = "") -> None:
        if kind != "cache":
            options += f" --class {kind}"
        self.cluster.run(f"quarry namespace create {name} --copies {copies} {options}")
        self.namespaces[name] = {"class": kind, "copies": copies, "values": {}, "deleted": []}

    def put(self, namespace: str, key: str, repeats: int, options: str = "", **expected: object) -> None:
        text = f"{namespace} {key} {repeats}\n"
        self.cluster.run(f"quarry put -n {namespace} {key} - {options}", text * repeats)
        self.namespaces[namespace]["values"][key] = {"text": text, "repeats": repeats, **expected}

    def delete(self, namespace: str, key: str) -> None:
        self.cluster.run(f"quarry rm -n {namespace} {key}")
        del self.namespaces[namespace]["values"][key]
        self.namespaces[namespace]["deleted"].append(key)

    def write_values(self, namespace: str, prefix: str) -> None:
        for number in range(5):
            self.put(namespace, f"{prefix}/{number}", 3**number)
        self.put(namespace, f"{prefix}/0", 2, "--replace")
        self.delete(namespace, f"{prefix}/1")

    def write_objects(self, prefix: str) -> None:
        self.put(
            "saved", f"{prefix}/uploaded", 50, "--content-type text/plain", content_type="text/plain", upload="done"
        )
        self.put("saved", f"{prefix}/deleted", 5)
        self.cluster.run(f"quarry persist -n saved {prefix}/uploaded {prefix}/deleted")
        self.delete("saved", f"{prefix}/deleted")
        self.put("saved", f"{prefix}/kept", 20, upload="none")
        self.put("saved", f"{prefix}/due", 30, upload="due")
        if self.cluster.has("put", "--after"):
            options = f"--after {prefix}/due --metadata step=7"
            self.put("saved", f"{prefix}/marker", 1, options, upload="due", metadata={"step": "7"})

    def write_weights(self, namespace: str, model: str) -> None:
        """Publishes the steps 1 and 2. In step `s`, byte `i` of tensor number `t` is `(i + t + s) % 251`."""
        file = self.cluster.folder.with_name("model.safetensors")
        for step in (1, 2):
            header, data = {}, b""
            for number, (name, shape) in enumerate(TENSORS.items()):
                size = 2 * math.prod(shape)
                header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [len(data), len(data) + size]}
                data += bytes((index + number + step) % 251 for index in range(size))
            text = json.dumps(header).encode()
            file.write_bytes(len(text).to_bytes(8, "little") + text + data)
            self.cluster.run(f"quarry weights import {file} quarry://{namespace}/{model} --step {step}")
        self.namespaces[namespace]["models"] = {model: list(TENSORS.items())}

    def write(self, prefix: str) -> None:
        self.create(prefix, "cache", 1)
        for name, namespace in self.namespaces.items():
            if name == "saved":
                self.write_objects(prefix)
            elif namespace["copies"] == 2:
                self.write_values(name, prefix)
        if "models" in self.namespaces:
            self.write_weights("values" if prefix == "early" else "models", prefix)


def record(cluster: Cluster) -> dict[str, Any]:
    cluster.create()
    cluster.start(META, "QUARRY_RAFT__SNAPSHOT_AFTER_ENTRIES=2", "QUARRY_RAFT__ENTRIES_KEPT=1")
    for node in (STOPPED, KILLED):
        cluster.start(node)

    writer = Writer(cluster)
    writer.create("blocks", "cache", 2)
    has_objects = cluster.has("namespace create", "objects")
    if has_objects:
        writer.create("values", "durable", 2)
        writer.create("saved", "objects", 2, "--upload manual")
    if cluster.has("", "weights"):
        writer.create("models", "memory", 1, "--quota 64MiB")
    writer.write("early")
    groups = list((cluster.folder / META).glob("data/raft/snapshots/*"))
    wait_until("each group has a snapshot", lambda: all(any(group.glob("*.snap")) for group in groups))

    cluster.stop(META, signal.SIGTERM)
    snapshots = cluster.snapshots()
    cluster.start(META)
    writer.write("late")
    origin, hidden = cluster.folder / "origin", cluster.folder / "origin-hidden"
    if has_objects:
        if not cluster.has("up", "--encrypt"):
            # Several pages. Encrypted ones would not compress.
            writer.put("saved", "late/large", 200_000, upload="none")
        # A page with block sums.
        writer.put("saved", "late/blocks", 3_000, upload="none")
        wait_until("the origin has the deletes", lambda: not any(origin.glob("saved/*/deleted")))
        # Uploads stay due while the origin is out of reach.
        origin.rename(hidden)
        origin.touch()
        due = [key for key, value in writer.namespaces["saved"]["values"].items() if value["upload"] == "due"]
        assert cluster.attempt(f"quarry persist -n saved --timeout 5s {' '.join(due)}").returncode

    has_disk_tier = cluster.has("up", "--disk")
    if has_disk_tier:
        cached = len(writer.namespaces["blocks"]["values"])
        wait_until("the disks have the cache", lambda: cluster.metric("quarry_meta_disk_values") >= cached)

    cluster.run(f"raft-admin snapshot save {cluster.folder / 'backup'}")
    for node, how in ((STOPPED, signal.SIGTERM), (KILLED, signal.SIGKILL), (META, signal.SIGKILL)):
        cluster.stop(node, how)
    assert cluster.snapshots() == snapshots, "a snapshot holds late entries"
    if has_objects:
        origin.unlink()
        hidden.rename(origin)
    return {"disk_tier": has_disk_tier, "namespaces": writer.namespaces}


def main() -> None:
    programs, release = sys.argv[1:]
    work = Path(tempfile.mkdtemp(prefix="quarry-record-"))
    print(f"recording in {work}, which stays if that fails")
    cluster = Cluster(Path(programs).resolve(), work / "cluster")
    try:
        contents = record(cluster)
    finally:
        for node in list(cluster.running):
            cluster.stop(node, signal.SIGKILL)
    (cluster.folder / "contents.json").write_text(json.dumps(contents, indent=1))

    # The tests issue new TLS credentials, so no archive holds any that could expire.
    for file in [*cluster.folder.glob("*/log"), *cluster.folder.rglob("*.pem")]:
        file.unlink()
    for file in cluster.folder.rglob("*"):
        if file.is_file() and file.stat().st_size > 1 << 16:
            subprocess.run(["fallocate", "--dig-holes", file], check=True)
    archive = Path(__file__).with_name(f"{release}.tar.gz")
    subprocess.run(["tar", "--sparse", "-czf", archive, "-C", cluster.folder, "."], check=True)
    shutil.rmtree(work)
    print(f"{archive}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    main()
