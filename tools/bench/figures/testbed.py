"""Installs one build beside the other stores, and runs each part in a network that no packet can leave."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

from harness.minio import install_minio, minio_version
from harness.paths import FABRIC

from .parts import Part, bench
from .results import FiguresError, Measured, Setup

ROOT = Path(__file__).resolve().parents[3]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
PEERS = ["mooncake-transfer-engine-non-cuda==0.3.15", "redis", "hiredis", "numpy"]
VERSIONS = """
import platform
from importlib.metadata import version
print(f"Mooncake {version('mooncake-transfer-engine-non-cuda')}, Python {platform.python_version()}", end=", ")
print(f"redis-py {version('redis')}, hiredis {version('hiredis')}", end=", ")
print(f"pyarrow {version('pyarrow')}, PyTorch {version('torch')}")
"""
# Mooncake listens on all interfaces. The new process namespace ends whatever a failed part leaves behind.
UNSHARE = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
# Quarry replaces bbr on loopback and the others do not, so all get reno.
IN_NETWORK = 'ip link set lo up && echo reno > /proc/sys/net/ipv4/tcp_congestion_control && "$@"; exit'
# The share of the processors' time that a hypervisor may take during a part. docs/performance/methods.md states it.
STOLEN_MAX = 0.03


class Testbed:
    def __init__(self, build: Path, profile: str | None, environments: Path) -> None:
        """`build` has a release's wheel, or is a folder of Cargo. It is copied, so a new build cannot change a run."""
        subprocess.run([ROOT / "tools/setup", "redis-server"], check=True)
        install_minio()
        subprocess.run([ROOT / "tools/test-python", "--packages"], check=True)
        self._environment = environments.resolve() / "figures"
        self._python = self._environment / "bin/python"
        self._install_peers()

        self._stage = self._environment / "stage"
        shutil.rmtree(self._stage, ignore_errors=True)
        if files := list(build.glob("quarry_store-*.whl")):
            self._pip("--no-deps", "--target", self._stage, *files)
            self._kind = (
                f"a wheel in the profile `{profile}`" if profile else "the release wheel, in the profile `dist`"
            )
        else:
            files = self._copy_from_cargo(build)
            self._kind = f"in the profile `{profile or build.name}`"
        self._sha256 = hashlib.sha256(b"".join(it.read_bytes() for it in files)).hexdigest()

    def describe(self, command: str, allows_debug: bool) -> Setup:
        # Only the program knows which libfabric it loads.
        machine = json.loads(self._run(bench("calls --filter put/4KiB/batch1/", 0.1, is_tiny=True)))["machine"]
        if machine["profile"] != "release" and not allows_debug:
            raise FiguresError("this is a debug build: measure a release build, or pass --out")

        redis = _output("redis-server", "--version").partition("v=")[2].split()[0]
        go = _output("go", "env", "GOVERSION").replace("go", "Go ")
        system = "{memory_gib} GiB, Linux {kernel}, {disk}; libfabric {libfabric} (`{provider}`), TCP `{congestion}`"
        return Setup(
            command=command,
            build=f"{_output(self._stage / 'bin/quarry', '--version')}, {self._kind}",
            sha256=self._sha256,
            processors="{cores} cores of {processor}".format_map(machine),
            system=system.format_map(machine),
            software=f"Redis {redis}, MinIO {minio_version()}, {go}, {_output(self._python, '-c', VERSIONS)}",
        )

    def measure(self, part: Part) -> Measured:
        # The writeback of earlier work would delay this part's syncs.
        os.sync()
        started, began, ticks = datetime.now(UTC), time.monotonic(), Path("/proc/stat").read_text()
        report = self._run(part)
        stolen = check_quiet(ticks, Path("/proc/stat").read_text())
        try:
            figures = {case: float(f"{value:.6g}") for case, value in part.read(report).items()}
        except (ValueError, LookupError, TypeError) as error:
            raise FiguresError(f"the report of `{part.command}` is invalid: {error!r}") from error
        return Measured(started.isoformat(timespec="seconds"), round(time.monotonic() - began), stolen, figures)

    def _run(self, part: Part) -> str:
        """Returns the part's report."""
        file = self._stage / "report.json"
        file.unlink(missing_ok=True)
        command = [*UNSHARE, *(["--map-root-user"] if os.geteuid() else []), "sh", "-c", IN_NETWORK, "sh"]
        command += ["timeout", "--foreground", "--signal=INT", "--kill-after=30", str(part.timeout_seconds)]
        command += part.command.split() + ([] if part.prints_report else ["--out", str(file)])

        stdout = subprocess.PIPE if part.prints_report else None
        child = subprocess.Popen(command, cwd=ROOT, env=self._variables(), stdout=stdout, text=True)
        try:
            printed, _ = child.communicate()
        finally:
            # After an interrupt, the part removes its folders.
            child.wait()

        # The sweep also exits with an error if its figures are poor, and those must be published too.
        if file.exists():
            return file.read_text()
        if child.returncode:
            raise FiguresError(f"`{part.command}` failed with status {child.returncode}")
        return printed

    def _variables(self) -> dict[str, str]:
        # The caller's settings could tune Quarry, or replace the bundled libfabric.
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("QUARRY_", "FI_"))}
        return {
            **kept,
            **FABRIC,
            "PATH": f"{self._stage}/bin:{self._environment}/bin:{os.environ['PATH']}:/usr/sbin",
            "PYTHONPATH": str(self._stage),
            "QUARRY_BIN": f"{self._stage}/bin",
            "OPENBLAS_NUM_THREADS": "1",
        }

    def _install_peers(self) -> None:
        ready, wanted = self._environment / "ready", " ".join(PEERS)
        if not ready.exists() or ready.read_text() != wanted:
            subprocess.run([sys.executable, "-m", "venv", "--clear", self._environment], check=True)
            self._pip(*PEERS)
            ready.write_text(wanted)
        # PyTorch, pyarrow and fsspec come from the tests' environment.
        [own], [tests] = (list(it.glob("lib/python*/site-packages")) for it in (self._environment, TARGET / "python"))
        (own / "tests.pth").write_text(f"{tests}\n")

    def _pip(self, *arguments: str | Path) -> None:
        install = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([self._python, *install, *arguments], check=True)

    def _copy_from_cargo(self, build: Path) -> list[Path]:
        places = {build / "quarry": "bin", build / "libquarry_python.so": "quarry_store/_native.abi3.so"}
        if not all(file.exists() for file in places):
            raise FiguresError(f"{build} has neither a wheel nor quarry and libquarry_python.so")
        # Only the scale model needs this program.
        if (build / "raft-admin").exists():
            places[build / "raft-admin"] = "bin"

        shutil.copytree(ROOT / "client/python/quarry_store", self._stage / "quarry_store")
        (self._stage / "bin").mkdir()
        for file, place in places.items():
            shutil.copy(file, self._stage / place)
        return list(places)


def check_quiet(before: str, after: str) -> float:
    """Returns the share of the processors' time that was stolen between two readings of /proc/stat.

    A virtual machine can look idle while its host is overloaded. The stores then slow down, and unequally.
    """
    first, last = (map(int, it.split()[1:9]) for it in (before, after))
    *others, steal = (end - start for start, end in zip(first, last, strict=True))
    stolen = steal / (steal + sum(others))
    if stolen > STOLEN_MAX:
        raise FiguresError(f"the hypervisor took {stolen:.0%} of the processors' time, so these figures are discarded")
    return round(stolen, 3)


def _output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, timeout=60).strip()
