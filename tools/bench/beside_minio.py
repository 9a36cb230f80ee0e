#!/usr/bin/env python3
"""Measures `quarry cp` beside MinIO in one run: one large file, and a folder of small ones.

It starts its own Quarry (three meta nodes, two data nodes, TLS) and MinIO (one drive, plain HTTP) on loopback. The
sides take turns, and a row has the medians of the rounds.

Equal on both sides:
- One copy of the data, in the same folder's file system. `--copies 2` changes that for Quarry only.
- A put returns after its bytes are synced: Quarry's journal and MinIO's files both use fdatasync or O_DSYNC.
- The source files are in the page cache. A get writes a new file, and its time includes an fsync of that file.
- A time includes the start of the client program, which has its default settings. Only rclone gets options, because
  by default it copies four files at a time, and adds checksum passes and requests that Quarry does not make.

Not equal: Quarry also syncs its metadata on three meta nodes, and MinIO does not sync the rename that publishes a file.
The large file's namespace has no origin. That of the small files has MinIO as its origin, so Quarry's uploads run
during its `cp -r`, and a second row waits for them.
"""

import argparse
import filecmp
import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from harness.command_line import positive, program
from harness.network import LOOPBACK, free_ports
from harness.processes import Host, bare_environment, run_timed
from harness.quarry import start_from_command
from harness.waits import TIMEOUT, attempts

BUCKET = "bench"
MIB = 1 << 20
RCLONE_OPTIONS = [
    "--transfers=32",
    "--no-check-dest",
    "--ignore-checksum",
    "--s3-disable-checksum",
    "--s3-no-check-bucket",
    "--s3-no-head",
]


@dataclass
class Row:
    case: str
    reference: str
    aim: float | None
    ours: list[float] = field(default_factory=list)
    theirs: list[float] = field(default_factory=list)

    def fields(self) -> dict[str, object]:
        ours, theirs = median(self.ours), median(self.theirs)
        times = {"quarry_s": round(ours, 3), "minio_s": round(theirs, 3), "speedup": round(theirs / ours, 2)}
        return {"case": self.case, **times, "aim": self.aim, "client": self.reference}


class Bench:
    """Both servers, and the environment that points their clients at them."""

    def __init__(self, cleanup: ExitStack, args: argparse.Namespace) -> None:
        self.args = args
        self.folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="beside-minio-", dir=args.dir)))
        port, console = free_ports(2)
        user, password, endpoint = "bench", secrets.token_hex(16), f"http://{LOOPBACK}:{port}"
        self.environment = {
            **bare_environment(self.folder),
            "MINIO_ROOT_USER": user,
            "MINIO_ROOT_PASSWORD": password,
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
            "MC_HOST_minio": f"http://{user}:{password}@{LOOPBACK}:{port}",
            "AWS_ACCESS_KEY_ID": user,
            "AWS_SECRET_ACCESS_KEY": password,
            "AWS_ENDPOINT_URL_S3": endpoint,
            "RCLONE_CONFIG_MINIO_TYPE": "s3",
            "RCLONE_CONFIG_MINIO_PROVIDER": "Minio",
            "RCLONE_CONFIG_MINIO_ENDPOINT": endpoint,
            "RCLONE_CONFIG_MINIO_ACCESS_KEY_ID": user,
            "RCLONE_CONFIG_MINIO_SECRET_ACCESS_KEY": password,
        }
        addresses = ["--address", f"{LOOPBACK}:{port}", "--console-address", f"{LOOPBACK}:{console}"]
        host = Host(cleanup, log_folder=self.folder, environment=self.environment)
        minio = host.start("minio", args.minio, "server", *addresses, self.folder / "minio", stop="terminate")
        minio.wait_for_port(LOOPBACK, port)
        self.run(args.rclone, "mkdir", f"minio:{BUCKET}")
        self.environment["QUARRY_CLUSTER"] = start_from_command(host, args.quarry, self.folder / "quarry")["cluster"]
        for name, origin in (("large", "none"), ("small", f"s3://{BUCKET}/quarry")):
            self.run(args.quarry, "namespace", "create", name, "--origin", origin, "--copies", str(args.copies))

    def run(self, *command: str | Path) -> float:
        return run_timed(self.environment, *command)

    def download(self, source: Path, *command: str | Path) -> float:
        """Times `command` with a new file as its last argument, and compares that with `source`."""
        target, began = self.folder / "target", time.monotonic()
        self.run(*command, target)
        with target.open("rb") as file:
            os.fsync(file.fileno())
        seconds = time.monotonic() - began
        filecmp.clear_cache()
        if not filecmp.cmp(source, target, shallow=False):
            raise SystemExit(f"{command[0]} returned other bytes")
        target.unlink()
        return seconds

    def large(self) -> list[Row]:
        args, source = self.args, self.folder / "large"
        with source.open("wb") as file:
            for _ in range(args.mib):
                file.write(os.urandom(MIB))
        client = "mc" if args.mc else "rclone"
        copy, remove = ([args.mc, "cp", "-q"], [args.mc, "rm"])
        if not args.mc:
            copy, remove = [args.rclone, "copyto", *RCLONE_OPTIONS], [args.rclone, "deletefile"]
        put, get = Row(f"put {args.mib} MiB", client, 1.0), Row(f"get {args.mib} MiB", client, 1.5)
        for number in range(args.rounds):
            ours, theirs = f"quarry://large/{number}", f"minio{'/' if args.mc else ':'}{BUCKET}/large/{number}"
            os.sync()
            put.ours.append(self.run(args.quarry, "cp", source, ours))
            get.ours.append(self.download(source, args.quarry, "cp", ours))
            os.sync()
            put.theirs.append(self.run(*copy, source, theirs))
            get.theirs.append(self.download(source, *copy, theirs))
            self.run(*remove, theirs)
            self.run(args.quarry, "rm", ours)
        source.unlink()
        return [put, get]

    def small(self) -> list[Row]:
        args, source = self.args, self.folder / "small"
        source.mkdir()
        for number in range(args.files):
            (source / f"{number:06}").write_bytes(os.urandom(args.file_bytes))
        case = f"{args.files} files of {args.file_bytes} bytes"
        stored, uploaded = Row(f"cp -r, {case}", "rclone", 2.0), Row("the same, until MinIO has them", "rclone", None)
        for number in range(args.small_rounds):
            os.sync()
            stored.ours.append(self.run(args.quarry, "cp", "-r", "-T", source, f"quarry://small/{number}"))
            uploaded.ours.append(stored.ours[-1] + self.wait_for_uploads(f"{number}/"))
            self.run(args.rclone, "check", source, f"minio:{BUCKET}/quarry/{number}")
            os.sync()
            stored.theirs.append(
                self.run(args.rclone, "copy", *RCLONE_OPTIONS, source, f"minio:{BUCKET}/rclone/{number}")
            )
        uploaded.theirs = stored.theirs
        return [stored, uploaded]

    def wait_for_uploads(self, prefix: str) -> float:
        """Polls a listing of the cluster. A persist would send a HEAD for each object that is uploaded already."""
        began = time.monotonic()
        command = [self.args.quarry, "-o", "json", "ls", "-l", "-n", "small", "--cluster-only", prefix]
        for _ in attempts(TIMEOUT, pause=0.5):
            seconds = time.monotonic() - began
            listed = subprocess.run(command, env=self.environment, capture_output=True, check=True, timeout=TIMEOUT)
            if (
                sum(json.loads(line).get("state") == "uploaded" for line in listed.stdout.splitlines())
                == self.args.files
            ):
                return seconds
        raise SystemExit("the uploads did not finish")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("quarry", type=program, help="the quarry command")
    parser.add_argument("--minio", type=program, default="minio", help="MinIO's server")
    parser.add_argument("--mc", type=program, default=shutil.which("mc"), help="MinIO's client; else rclone stands in")
    parser.add_argument("--rclone", type=program, default="rclone")
    parser.add_argument("--dir", type=Path, default=Path(), help="a folder on the disk to measure; needs 6 times --mib")
    parser.add_argument("--copies", type=int, choices=(1, 2), default=1, help="Quarry's copies")
    parser.add_argument("--mib", type=positive, default=1024, help="the size of the large file")
    parser.add_argument("--rounds", type=positive, default=3, help="the rounds of the large file")
    parser.add_argument("--files", type=positive, default=5000)
    parser.add_argument("--file-bytes", type=positive, default=2000)
    parser.add_argument("--small-rounds", type=positive, default=1, help="the rounds of the small files")
    args = parser.parse_args()
    args.dir = args.dir.absolute()
    with ExitStack() as cleanup:
        bench = Bench(cleanup, args)
        for case in (bench.large, bench.small):
            for row in case():
                print(json.dumps(row.fields()), flush=True)


if __name__ == "__main__":
    main()
