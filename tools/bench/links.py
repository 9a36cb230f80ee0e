#!/usr/bin/env python3
"""Measures the tables of links in docs/performance.md. `cargo xtask figures --links` calls it and renders them.

Each run of a case is a run of `scenario.py` on a new cluster, and has its needs. A figure is the median of the runs.
The results replace those of the same case and store in the file, which is saved after each.
"""

import argparse
import json
import os
import platform
import re
import subprocess
import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any

from fleet.scenarios import SCENARIOS
from harness.command_line import folder

HERE = Path(__file__).resolve().parent
STORES = ["quarry", "mooncake", "sockets"]
FIGURES = ["of_ideal", "done", "by_bytes", "client_wire", "cpu_idle"]
TIMEOUT = 900


@dataclass(frozen=True)
class Case:
    arguments: str
    # The phases to record. Numbered phases, such as `get 0` and `get 1`, count as one.
    phases: list[str]
    stores: tuple[str, ...] = tuple(STORES)


CASES = {
    "scale": Case("scale", ["put", "get"]),
    "hot": Case("hot --batch 128", ["get"]),
    "one": Case("scale --clients 1 --client-mbit 1600 --batch 128", ["put", "get"]),
    "grow": Case("grow --nodes 7 --clients 4 --region 128 --rounds 4", ["joined"]),
    "checkpoint": Case("checkpoint --mbit 100 --region 256 --object 96", ["save", "load own", "load same"]),
    "ranks": Case("save --mbit 100 --region 512 --nodes 3 --clients 32 --object 24", ["save"]),
    "disks": Case("save --region 512 --nodes 3 --disk-mib-s 12", ["save"], ("quarry",)),
}


def machine() -> str:
    processor = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.M)
    return f"{os.cpu_count()} cores of {processor[1] if processor else platform.machine()}, Linux {platform.release()}"


def software(store: str, args: argparse.Namespace) -> str:
    if store == "mooncake":
        return f"Mooncake {version('mooncake-transfer-engine-non-cuda')}"
    if store == "sockets":
        return f"sockets of Python {platform.python_version()}"
    build = subprocess.check_output([args.binaries / "quarry", "--version"], text=True, timeout=TIMEOUT).strip()
    return f"{build} in the profile `{args.profile or args.binaries.name}`"


def measure(case: Case, store: str, args: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Returns the figures of each phase."""
    environment = dict(os.environ)
    if store == "quarry":
        environment["QUARRY_BIN"] = str(args.binaries)
    if args.package:
        environment["PYTHONPATH"] = str(args.package)
    command = [sys.executable, str(HERE / "scenario.py"), *case.arguments.split(), "--store", store]
    samples: dict[str, list[dict[str, float]]] = {phase: [] for phase in case.phases}
    for _ in range(args.runs):
        output = subprocess.check_output(command, env=environment, text=True, timeout=TIMEOUT)
        for phase, figures in json.loads(output.splitlines()[-1]).items():
            samples.get(re.sub(r" \d+$", "", phase), []).append(figures)
    return {
        phase: {name: round(median(it[name] for it in own), 3) for name in FIGURES} for phase, own in samples.items()
    }


def save(path: Path, result: dict[str, Any]) -> None:
    results = json.loads(path.read_text()) if path.exists() else []
    by_key = {(it["store"], it["case"]): it for it in [*results, result]}
    ordered = sorted(by_key.values(), key=lambda it: (STORES.index(it["store"]), it["case"]))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(ordered, indent=2) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=folder, help="the folder with quarry and raft-admin")
    parser.add_argument("--package", type=folder, help="the folder with quarry_store [default: the installed one]")
    parser.add_argument("--profile", help="the Cargo profile of both [default: the name of the binaries' folder]")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--runs", type=int, choices=range(1, 10), metavar="1..9", default=1)
    parser.add_argument("--out", type=Path, default=HERE.parents[1] / "docs/performance/links.json")
    args = parser.parse_args()
    if "quarry" in args.stores and not args.binaries:
        parser.error("measuring Quarry needs --binaries")
    versions, failed = {store: software(store, args) for store in args.stores}, []
    for name in args.cases:
        case = CASES[name]
        scenario = SCENARIOS[case.arguments.split()[0]]
        for store in (it for it in args.stores if it in case.stores and it in scenario.stores):
            began, day = time.monotonic(), datetime.now(UTC).date().isoformat()
            try:
                phases = measure(case, store, args)
            except subprocess.SubprocessError as error:
                print(error, file=sys.stderr)
                failed.append(f"{name} with {store}")
                continue
            for phase, figures in phases.items():
                print(
                    f"{name:11}{store:9}{phase:10}",
                    json.dumps(figures),
                    f"{time.monotonic() - began:.0f} s",
                    flush=True,
                )
            source = {"software": versions[store], "day": day, "machine": machine(), "runs": args.runs}
            save(args.out, {"case": name, "store": store, "arguments": case.arguments, **source, "phases": phases})
    if failed:
        sys.exit(f"these cases failed, and keep their earlier results: {', '.join(failed)}")


if __name__ == "__main__":
    main()
