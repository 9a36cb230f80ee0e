#!/usr/bin/env python3
"""Measures `quarry gateway` beside MinIO and SeaweedFS in one run, with s5cmd as the client of all three.

It starts the servers on loopback, with plain HTTP and one copy of the data in the same file system. They take turns,
and a row has the medians of the rounds, in seconds. A time includes the start of s5cmd, which has its default settings.

A put returns after its bytes are synced: Quarry and MinIO always sync, and SeaweedFS is configured to. Quarry also
syncs its metadata on three meta nodes, and its bucket has no origin. SeaweedFS does not sync its metadata.

The last row compares a host write with `quarry cp`, which is the Rust client and includes its start.
"""

import argparse
import filecmp
import http.client
import json
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from harness.command_line import positive, program
from harness.network import LOOPBACK, free_ports
from harness.processes import Host, bare_environment, run_timed
from harness.quarry import start_from_command
from harness.waits import TIMEOUT

MIB = 1 << 20
BUCKET = "bench"
EMULATORS = Path(__file__).resolve().parents[1] / "dev/emulators"


class Bench:
    def __init__(self, cleanup: ExitStack, args: argparse.Namespace) -> None:
        self.args = args
        self.folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gateway-", dir=args.dir)))
        self.times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        self.environment = {**bare_environment(self.folder), "AWS_REGION": "us-east-1"}
        self.host = Host(cleanup, log_folder=self.folder, environment=self.environment)
        report = start_from_command(self.host, args.quarry, self.folder / "quarry", "--gateway")
        gateway = report["gateway"]
        self.socket, self.environment["QUARRY_CLUSTER"] = gateway["socket"], report["cluster"]
        self.environment["AWS_ACCESS_KEY_ID"] = self.environment["STORE_KEY_ID"] = gateway["access_key"]
        self.environment["AWS_SECRET_ACCESS_KEY"] = self.environment["STORE_SECRET"] = gateway["secret_key"]
        self.run(args.quarry, "namespace", "create", BUCKET, "--origin", "none", "--copies", "1")
        self.endpoints = {"quarry": gateway["endpoint"]}
        ports = [str(port) for port in free_ports(9)]
        self.start_rival("minio", ports[0], [])
        self.start_rival("seaweedfs", ports[1], ports[2:])
        shell = [
            args.weed,
            "shell",
            f"-master={LOOPBACK}:{ports[2]}.{ports[3]}",
            f"-filer={LOOPBACK}:{ports[6]}.{ports[7]}",
        ]
        configure = f"fs.configure -locationPrefix=/buckets/{BUCKET}/ -fsync -apply\n"
        done = subprocess.run(shell, input=configure, env=self.environment, capture_output=True, text=True, timeout=60)
        if "fsync" not in done.stdout:
            raise SystemExit(f"SeaweedFS does not sync:\n{done.stdout}{done.stderr}")

    def start_rival(self, name: str, port: str, more_ports: list[str]) -> None:
        (self.folder / name).mkdir()
        server = self.host.start(name, EMULATORS, name, port, self.folder / name, *more_ports, stop="terminate")
        self.endpoints[name] = f"http://{LOOPBACK}:{port}"
        make = [self.args.s5cmd, "--endpoint-url", self.endpoints[name], "-r", "0", "mb", f"s3://{BUCKET}"]

        def try_to_make_bucket() -> bool:
            return subprocess.run(make, env=self.environment, capture_output=True, timeout=TIMEOUT).returncode == 0

        server.wait_until_ready(try_to_make_bucket)

    def run(self, *command: str | Path) -> float:
        return run_timed(self.environment, *command)

    def folder_of(self, name: str, files: int, size: int) -> Path:
        (self.folder / name).mkdir()
        for number in range(files):
            with (self.folder / name / f"{number:06}").open("wb") as file:
                file.writelines(os.urandom(min(MIB, size - offset)) for offset in range(0, size, MIB))
        return self.folder / name

    def round_trip(self, case: str, source: Path) -> None:
        """Puts a folder on each server, gets and compares it, and removes it."""
        target, names = self.folder / "target", os.listdir(source)
        for name, endpoint in self.endpoints.items():
            s5cmd, url = [self.args.s5cmd, "--endpoint-url", endpoint], f"s3://{BUCKET}/{secrets.token_hex(4)}/"
            os.sync()
            self.times[f"put {case}"][name].append(self.run(*s5cmd, "cp", f"{source}/", url))
            self.times[f"get {case}"][name].append(self.run(*s5cmd, "cp", f"{url}*", f"{target}/"))
            filecmp.clear_cache()
            if len(filecmp.cmpfiles(source, target, names, shallow=False)[0]) != len(names):
                raise SystemExit(f"{name} returned other bytes")
            shutil.rmtree(target)
            self.run(*s5cmd, "rm", f"{url}*")

    def host_write(self, case: str, source: Path) -> None:
        times, url = self.times[f"host write {case}"], f"quarry://{BUCKET}/host"
        os.sync()
        times["quarry cp"].append(self.run(self.args.quarry, "cp", source, url))
        self.run(self.args.quarry, "rm", url)
        window = f"x-quarry-host-offset: 0\r\nx-quarry-host-length: {source.stat().st_size}"
        request = f"PUT /{BUCKET}/host HTTP/1.1\r\nhost: quarry\r\ncontent-length: 0\r\n{window}\r\n\r\n"
        os.sync()
        began = time.monotonic()
        with source.open("rb") as file, socket.socket(socket.AF_UNIX) as link:
            link.settimeout(TIMEOUT)
            link.connect(self.socket)
            socket.send_fds(link, [request.encode()], [file.fileno()])
            with http.client.HTTPResponse(link) as reply:
                reply.begin()
                if reply.status != 200:
                    raise SystemExit(f"the host write failed: {reply.read().decode()}")
        times["host write"].append(time.monotonic() - began)
        self.run(self.args.quarry, "rm", url)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quarry", type=program, help="the quarry command; minio, weed and s5cmd come from the PATH")
    parser.add_argument("--dir", type=Path, default=Path(), help="a folder on the disk to measure; needs 8 times --mib")
    parser.add_argument("--mib", type=positive, default=1024, help="the size of the large file")
    parser.add_argument("--rounds", type=positive, default=3, help="the rounds of the large file")
    parser.add_argument("--files", type=positive, default=5000)
    parser.add_argument("--file-bytes", type=positive, default=2000)
    parser.add_argument("--small-rounds", type=positive, default=1, help="the rounds of the small files")
    args = parser.parse_args()
    args.dir, args.s5cmd, args.weed = args.dir.absolute(), shutil.which("s5cmd"), shutil.which("weed")
    if not (args.s5cmd and args.weed and shutil.which("minio")):
        parser.error("put minio, weed and s5cmd on the PATH")
    with ExitStack() as cleanup:
        bench = Bench(cleanup, args)
        large, small = (
            bench.folder_of("large", 1, args.mib * MIB),
            bench.folder_of("small", args.files, args.file_bytes),
        )
        for _ in range(args.rounds):
            bench.round_trip(f"{args.mib} MiB", large)
        for _ in range(args.small_rounds):
            bench.round_trip(f"{args.files} files of {args.file_bytes} bytes", small)
        for _ in range(args.rounds):
            bench.host_write(f"{args.mib} MiB", large / "000000")
        for case, sides in bench.times.items():
            print(json.dumps({"case": case} | {side: round(median(times), 3) for side, times in sides.items()}))


if __name__ == "__main__":
    main()
