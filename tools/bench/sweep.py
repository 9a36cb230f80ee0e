#!/usr/bin/env python3
"""Offers three data nodes less and more than their links or disks carry, and fails if more load gives less work.

The needs are those of `scenario.py`, and control groups that limit I/O. Each cell has a new cluster. Its calls start
evenly, at --loads times the bottleneck's rate, whether or not earlier ones have ended. A row has these figures:

useful   the rate of the payload that arrived, as a share of the bottleneck; at best the load, or 1
wire     bytes on the callers' links per byte of that payload; at best the number of copies
disk     the same for the data nodes' disks
failed   calls that failed in whole or in part; their messages follow the row
slowest  seconds of the slowest call
CPU      seconds that callers and nodes used, and the idle share of the machine; near 0, rates may be too low
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

from fleet import sandbox
from fleet.options import Options
from harness.command_line import folder, output_file, positive, print_row, write_figures
from harness.waits import TIMEOUT
from overload.cell import BOTTLENECKS, WORKLOADS, Cell, Figures
from overload.measure import measure

# With the default sizes, the queue of 16 callers lasts 43 s, which is beyond every fixed timer of a transfer.
CALLERS_MIN, CALLERS_MAX = 4, 16


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(f"{name:13}{workload.meaning}" for name, workload in WORKLOADS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), metavar="NAME", help="[default: all]")
    add("--bottlenecks", nargs="+", choices=BOTTLENECKS, default=BOTTLENECKS, help="[default: both]")
    add("--loads", nargs="+", type=float, default=[0.5, 1, 4, 16], help="[default: 0.5 1 4 16]")
    add("--callers", type=positive, help=f"[default: twice the load, from {CALLERS_MIN} to {CALLERS_MAX}]")
    add("--object", type=positive, default=32, help="MiB per object [default: 32]")
    add("--mib-s", type=positive, default=12, help="MiB/s of payload that the bottleneck carries [default: 12]")
    add("--binaries", type=folder, help="the folder with quarry and raft-admin [default: $QUARRY_BIN, or the PATH]")
    add("--package", type=folder, help="the folder with the callers' quarry_store [default: the installed one]")
    add("--jobs", type=positive, default=1, help="cells that run side by side [default: 1]")
    add("--dir", type=folder, default=Options.dir, help="a folder on a disk, for the journals [default: %(default)s]")
    add("--logs", type=folder, help="keeps the nodes' logs and the callers' debug logs below this folder")
    add("--out", type=output_file, help="a JSON file to write too, if all cells finish")
    add("--cell", type=lambda text: Cell(**json.loads(text)), help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not all(0 < load <= 1000 for load in args.loads):
        parser.error("a load must be above 0, and at most 1000")
    if not cells_of(args):
        parser.error("these workloads do not use the disks")
    return args


def cells_of(args: argparse.Namespace) -> list[Cell]:
    def callers(load: float) -> int:
        return args.callers or min(max(round(2 * load), CALLERS_MIN), CALLERS_MAX)

    return [
        Cell(name, bottleneck, load, callers(load), args.object, args.mib_s)
        for name in args.workloads
        for bottleneck in WORKLOADS[name].bottlenecks
        for load in args.loads
        if bottleneck in args.bottlenecks
    ]


def run_in_sandbox(cell: Cell, args: argparse.Namespace) -> int:
    try:
        print(json.dumps(asdict(measure(cell, args.dir, is_verbose=bool(args.logs)))))
    finally:
        for log in Path().glob("*.log") if args.logs else []:
            shutil.copy(log, args.logs / f"{cell.name}-{cell.bottleneck}-{cell.load:g}-{log.name}")
    return 0


def run_in_child(cell: Cell) -> Figures | str:
    """Returns the figures, or why there are none."""
    command = [sys.executable, *sys.argv, "--cell", json.dumps(asdict(cell))]
    try:
        done = subprocess.run(command, text=True, capture_output=True, timeout=cell.patience + 2 * TIMEOUT)
    except subprocess.TimeoutExpired as error:
        return str(error)
    return done.stderr if done.returncode else Figures(**json.loads(done.stdout.splitlines()[-1]))


def report(cell: Cell, figures: Figures | str) -> bool:
    """Returns whether the cell holds."""
    label = f"{cell.name:11}", cell.bottleneck, f"{cell.load:3g}"
    if isinstance(figures, str):
        print_row(*label, "did not finish")
        print(figures, flush=True)
        return False

    faults = cell.faults(figures)
    notes = [f"{name} {value:.2f}" for name, value in figures.more.items()] + [f"FALLS: {it}" for it in faults]
    ratios = (f"{it:.2f}" for it in (figures.useful, figures.wire, figures.disk))
    failed, cpu = f"{sum(figures.errors.values())} of {figures.calls}", f"{figures.cpu_s:.0f}; {figures.cpu_idle:.2f}"
    print_row(*label, *ratios, failed, f"{figures.slowest_s:.1f}", cpu, ", ".join(notes))
    for message, count in figures.errors.items():
        print(f"{count:8} x {message}", flush=True)
    return not faults


def save(file: Path, finished: list[tuple[Cell, Figures]]) -> None:
    cases: dict[str, float] = {}
    for cell, figures in finished:
        case = f"sweep/{cell.name}/{cell.bottleneck}/load{cell.load:g}/callers{cell.callers}"
        cases |= {f"{case}/{it}": getattr(figures, it) for it in ("useful", "wire", "disk", "slowest_s", "cpu_idle")}
        cases[f"{case}/failed"] = sum(figures.errors.values()) / figures.calls
    write_figures(file, cases)


def main() -> None:
    args = parse()
    if args.cell:
        sandbox.run(lambda: run_in_sandbox(args.cell, args))
    if args.binaries:
        os.environ["QUARRY_BIN"] = str(args.binaries)
    if args.package:
        os.environ["PYTHONPATH"] = str(args.package)

    cells = cells_of(args)
    print_row("workload", "bottleneck", "load", "useful", "wire", "disk", "failed", "slowest", "CPU", "notes")
    held, finished = 0, []
    with ThreadPoolExecutor(args.jobs) as pool:
        for cell, figures in zip(cells, pool.map(run_in_child, cells), strict=True):
            held += report(cell, figures)
            if isinstance(figures, Figures):
                finished.append((cell, figures))

    if args.out and len(finished) == len(cells):
        save(args.out, finished)
    if held < len(cells):
        sys.exit(f"{len(cells) - held} of {len(cells)} cells fell")


if __name__ == "__main__":
    main()
