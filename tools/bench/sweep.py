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

With --teams, a team works first alone and then beside a neighbour, which has another host and namespace. These cells
have fixed sizes, and fail if the team misses its aim, if the neighbour starves, or if a call fails:

alone, beside  the seconds of the team's calls, or an engine's hit rate
aim            the bound for the latter
neighbour      its rate, as a share of its due: its own link, half of the bottleneck, or what the engine leaves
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
from overload.neighbours import measure_teams
from overload.teams import TEAM_WORKLOADS, TeamCell, TeamFigures

# With the default sizes, the queue of 16 callers lasts 43 s, which is beyond every fixed timer of a transfer.
CALLERS_MIN, CALLERS_MAX = 4, 16


def parse() -> argparse.Namespace:
    plain = [f"{name:13}{workload.meaning}" for name, workload in WORKLOADS.items()]
    teams = [f"{name:13}{workload.meaning}" for name, workload in TEAM_WORKLOADS.items()]
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(["workloads:", *plain, "", "with two teams:", *teams]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    choose = parser.add_mutually_exclusive_group().add_argument
    choose("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), metavar="NAME", help="[default: all]")
    choose("--teams", nargs="*", choices=TEAM_WORKLOADS, metavar="NAME", help="runs these cells with two teams, or all")
    add("--bottlenecks", nargs="+", choices=BOTTLENECKS, default=BOTTLENECKS, help="[default: both]")
    add("--loads", nargs="+", type=float, default=[0.5, 1, 4, 16], help="[default: 0.5 1 4 16]")
    add("--callers", type=positive, help=f"[default: twice the load, from {CALLERS_MIN} to {CALLERS_MAX}]")
    add("--object", type=positive, default=32, help="MiB per object, model or large batch [default: 32]")
    add("--value", type=positive, default=1, help="MiB per value of a large batch [default: 1]")
    add("--limited", action="store_true", help="limits the callers' credentials to their namespaces")
    add("--mib-s", type=positive, default=12, help="MiB/s of payload that the bottleneck carries [default: 12]")
    add("--binaries", type=folder, help="the folder with quarry and raft-admin [default: $QUARRY_BIN, or the PATH]")
    add("--package", type=folder, help="the folder with the callers' quarry_store [default: the installed one]")
    add("--jobs", type=positive, default=1, help="cells that run side by side [default: 1]")
    add("--dir", type=folder, default=Options.dir, help="a folder on a disk, for the journals [default: %(default)s]")
    add("--logs", type=folder, help="keeps the nodes' logs and the callers' debug logs below this folder")
    add("--out", type=output_file, help="a JSON file to write too, if all cells finish")
    add("--cell", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not all(0 < load <= 1000 for load in args.loads):
        parser.error("a load must be above 0, and at most 1000")
    if not cells_of(args):
        parser.error("these workloads do not use the disks")
    return args


def cells_of(args: argparse.Namespace) -> list[Cell | TeamCell]:
    if args.teams is not None:
        return [
            TeamCell(name, bottleneck)
            for name in args.teams or TEAM_WORKLOADS
            for bottleneck in TEAM_WORKLOADS[name].bottlenecks
            if bottleneck in args.bottlenecks
        ]

    def callers(load: float) -> int:
        return args.callers or min(max(round(2 * load), CALLERS_MIN), CALLERS_MAX)

    return [
        Cell(name, bottleneck, load, callers(load), args.object, args.mib_s, args.value, args.limited)
        for name in args.workloads
        for bottleneck in WORKLOADS[name].bottlenecks
        for load in args.loads
        if bottleneck in args.bottlenecks
    ]


def run_in_sandbox(cell: Cell | TeamCell, args: argparse.Namespace) -> int:
    try:
        if isinstance(cell, TeamCell):
            print(json.dumps(asdict(measure_teams(cell, args.dir, is_verbose=bool(args.logs)))))
        else:
            print(json.dumps(asdict(measure(cell, args.dir, is_verbose=bool(args.logs)))))
    finally:
        for log in Path().glob("*.log") if args.logs else []:
            shutil.copy(log, args.logs / f"{cell.label}-{log.name}")
    return 0


def run_in_child(number: int, cell: Cell | TeamCell) -> Figures | TeamFigures | str:
    """Returns the figures, or why there are none."""
    command = [sys.executable, *sys.argv, "--cell", str(number)]
    try:
        done = subprocess.run(command, text=True, capture_output=True, timeout=cell.patience + 2 * TIMEOUT)
    except subprocess.TimeoutExpired as error:
        return str(error)
    if done.returncode:
        return done.stderr
    fields = json.loads(done.stdout.splitlines()[-1])
    return TeamFigures(**fields) if isinstance(cell, TeamCell) else Figures(**fields)


def report(cell: Cell | TeamCell, figures: Figures | TeamFigures | str) -> tuple[bool, dict[str, float]]:
    """Prints the cell's row. Returns whether the cell holds, and its figures by the names of their cases."""
    label = [f"{cell.name:11}", cell.bottleneck] + ([f"{cell.load:3g}"] if isinstance(cell, Cell) else [])
    match cell, figures:
        case Cell() as cell, Figures() as figures:
            faults, (columns, cases) = cell.faults(figures), describe(cell, figures)
        case TeamCell() as cell, TeamFigures() as figures:
            faults, (columns, cases) = cell.faults(figures), describe_teams(cell, figures)
        case _:
            print_row(*label, "did not finish")
            print(figures, flush=True)
            return False, {}

    notes = [f"{name} {value:.2f}" for name, value in figures.more.items()] + [f"FALLS: {it}" for it in faults]
    print_row(*label, *columns, ", ".join(notes))
    for message, count in figures.errors.items():
        print(f"{count:8} x {message}", flush=True)
    return not faults, cases


def describe(cell: Cell, figures: Figures) -> tuple[list[str], dict[str, float]]:
    """Returns the columns of the row, and the cases."""
    failed = sum(figures.errors.values())
    columns = [f"{it:.2f}" for it in (figures.useful, figures.wire, figures.disk)]
    columns += [f"{failed} of {figures.calls}", f"{figures.slowest_s:.1f}"]
    columns += [f"{figures.cpu_s:.0f}; {figures.cpu_idle:.2f}"]

    case = f"sweep/{cell.name}/{cell.bottleneck}/load{cell.load:g}/callers{cell.callers}"
    cases = {f"{case}/{it}": getattr(figures, it) for it in ("useful", "wire", "disk", "slowest_s", "cpu_idle")}
    return columns, cases | {f"{case}/failed": failed / figures.calls}


def describe_teams(cell: TeamCell, figures: TeamFigures) -> tuple[list[str], dict[str, float]]:
    failed = sum(figures.errors.values())
    times = figures.alone, figures.beside, cell.aim(figures.alone)
    columns = [f"{it:.0%}" if cell.has_hits else f"{it:.3g} s" for it in times]
    columns += [str(failed), f"{figures.cpu_idle:.2f}"]

    values = {"alone": figures.alone, "beside": figures.beside, "failed": failed, "cpu_idle": figures.cpu_idle}
    return columns, {f"teams/{cell.name}/{cell.bottleneck}/{name}": it for name, it in (values | figures.more).items()}


def main() -> None:
    args = parse()
    cells = cells_of(args)
    if args.cell is not None:
        sandbox.run(lambda: run_in_sandbox(cells[args.cell], args))
    if args.binaries:
        os.environ["QUARRY_BIN"] = str(args.binaries)
    if args.package:
        os.environ["PYTHONPATH"] = str(args.package)

    if args.teams is None:
        print_row("workload", "bottleneck", "load", "useful", "wire", "disk", "failed", "slowest", "CPU", "notes")
    else:
        print_row("workload", "bottleneck", "alone", "beside", "aim", "failed", "idle CPU", "notes")
    with ThreadPoolExecutor(args.jobs) as pool:
        reports = list(map(report, cells, pool.map(run_in_child, range(len(cells)), cells)))

    if args.out and all(cases for _, cases in reports):
        write_figures(args.out, {case: value for _, cases in reports for case, value in cases.items()})
    if fallen := sum(not holds for holds, _ in reports):
        sys.exit(f"{fallen} of {len(cells)} cells fell")


if __name__ == "__main__":
    main()
