"""Measures the release wheel beside the other stores, and writes the figures of docs/performance.md and the README.

It makes a short run of about 10 minutes and a long one of 45, on an idle machine and as root. The results are saved
after each part, and a part that fails does not stop the others. --resume, --only and --links add to a run of the same
build and machine.
"""

import argparse
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from harness.command_line import folder

from .pages import RESULTS, generate, load_runs
from .parts import LINK_STORES, Part, parts_of
from .results import FiguresError, Measured, Results
from .testbed import ROOT, TARGET, Testbed


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask figures", description=__doc__)
    add = parser.add_argument
    add("--build", type=folder, metavar="DIR", help="measures these release files, or this folder of Cargo")
    add("--profile", metavar="NAME", help="the Cargo profile of --build [default: dist, or the name of Cargo's folder]")
    add("--seconds", type=float, default=1, help="for each side of a case of `quarry bench` [default: 1]")
    add("--environments", type=Path, default=TARGET / "peers", metavar="DIR", help="for the other stores' packages")
    add("--note", metavar="TEXT", help="a sentence about the machine, for the page")
    add("--out", type=Path, metavar="DIR", help="writes results, pages and charts there instead of the repository")
    add("--tiny", action="store_true", help="uses small sizes, to test this command; needs --out")

    add_mode = parser.add_mutually_exclusive_group().add_argument
    add_mode("--short", action="store_true", help="makes only the short run: one client beside the other stores")
    add_mode("--resume", action="store_true", help="measures only the parts that are missing")
    add_mode("--only", metavar="TEXT", help="measures only the parts whose command contains this text")
    add_mode("--links", nargs="*", metavar="STORE", help=f"measures only the links, with {', '.join(LINK_STORES)}")
    add_mode("--render", action="store_true", help="writes pages and charts from the results, without measuring")

    args = parser.parse_args(arguments)
    if args.tiny and not args.out:
        parser.error("--tiny needs --out")
    if args.profile and not args.build:
        parser.error("--profile needs --build")
    if not set(args.links or ()) <= set(LINK_STORES):
        parser.error(f"the stores of --links are {', '.join(LINK_STORES)}")
    return args


def select(args: argparse.Namespace, runs: dict[str, Results]) -> dict[str, list[Part]]:
    """Returns the parts to measure, for each run that has some."""

    def is_wanted(run: str, part: Part) -> bool:
        if args.links is not None:
            return part.command.endswith(tuple(f"--store {store}" for store in args.links or LINK_STORES))
        if args.only is not None:
            return args.only in part.command
        return run == "short" if args.short else part.command not in runs[run].parts

    parts = {run: parts_of(run, args.seconds, args.tiny) for run in runs}
    wanted = {run: [it for it in own if is_wanted(run, it)] for run, own in parts.items()}
    if args.only is not None and not any(wanted.values()):
        commands = [it.command for own in parts.values() for it in own]
        raise FiguresError("\n".join([f"none of these commands contains {args.only!r}:", *commands]))
    return {run: own for run, own in wanted.items() if own}


def measure_each(parts: list[Part], measure: Callable[[Part], Measured], results: Results, file: Path) -> list[str]:
    """Returns the commands that failed."""
    failed = []
    for part in parts:
        print(f"==> {part.command}", flush=True)
        try:
            results.parts[part.command] = measure(part)
        except FiguresError as error:
            print(error, file=sys.stderr)
            failed.append(part.command)
        else:
            results.save(file)
    return failed


def measure_build(args: argparse.Namespace, out: Path) -> list[str]:
    is_partial = args.resume or args.only is not None or args.links is not None
    runs = load_runs(out) if is_partial else {run: Results() for run in RESULTS}
    wanted = select(args, runs)

    # A run that goes on needs the wheel with which it began.
    build = args.build or TARGET / "release-files"
    if not args.build and not (any(it.setup for it in runs.values()) and build.exists()):
        subprocess.run(["cargo", "xtask", "dist"], cwd=ROOT, check=True)
    testbed = Testbed(build, args.profile, args.environments)

    options = (f" --seconds {args.seconds:g}" if args.seconds != 1 else "") + (" --tiny" if args.tiny else "")
    setup = testbed.describe(f"cargo xtask figures{options}", allows_debug=bool(args.out))
    for run in wanted:
        runs[run].note = args.note or runs[run].note
        runs[run].continue_with(setup)
    failed = []
    for run, parts in wanted.items():
        failed += measure_each(parts, testbed.measure, runs[run], out / RESULTS[run])
    return failed


def main() -> None:
    args = parse(sys.argv[1:])
    out = args.out or ROOT
    failed = [] if args.render else measure_build(args, out)

    for path, text in generate(ROOT, load_runs(out)).items():
        (out / path).parent.mkdir(parents=True, exist_ok=True)
        (out / path).write_text(text)
    print(f"wrote README.md, docs/performance.md and docs/performance in {out}")
    if failed:
        raise FiguresError("\n".join(["these parts failed; --resume measures those without a result:", *failed]))


if __name__ == "__main__":
    try:
        main()
    except (FiguresError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"figures: {error}")
