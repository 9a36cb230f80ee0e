"""Measures the release wheel beside the other stores, and writes the figures of docs/performance.md and the README.

It takes about 35 minutes after the build, on an idle machine and as root. The results are saved after each part, and a
part that fails does not stop the others. --resume, --only and --links add to the results of the same build and machine.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from harness.command_line import folder

from .pages import RESULTS, generate
from .parts import LINK_STORES, Part, all_parts
from .results import FiguresError, Measured, Results
from .testbed import ROOT, Testbed

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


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


def select(args: argparse.Namespace, results: Results) -> list[Part]:
    parts = list(all_parts(args.seconds, args.tiny))
    if args.links is not None:
        endings = tuple(f"--store {store}" for store in args.links or LINK_STORES)
        return [it for it in parts if it.command.endswith(endings)]
    if args.only is None:
        return [it for it in parts if it.command not in results.parts]

    if matching := [it for it in parts if args.only in it.command]:
        return matching
    raise FiguresError("\n".join([f"none of these commands contains {args.only!r}:", *(it.command for it in parts)]))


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


def measure_build(args: argparse.Namespace, file: Path) -> list[str]:
    is_partial = args.resume or args.only is not None or args.links is not None
    results = Results.load(file) if is_partial else Results()
    results.note = args.note or results.note
    parts = select(args, results)

    # A run that goes on needs the wheel with which it began.
    build = args.build or TARGET / "release-files"
    if not args.build and not (results.setup and build.exists()):
        subprocess.run(["cargo", "xtask", "dist"], cwd=ROOT, check=True)
    testbed = Testbed(build, args.profile, args.environments)

    options = (f" --seconds {args.seconds:g}" if args.seconds != 1 else "") + (" --tiny" if args.tiny else "")
    results.continue_with(testbed.describe(f"cargo xtask figures{options}", allows_debug=bool(args.out)))
    return measure_each(parts, testbed.measure, results, file)


def main() -> None:
    args = parse(sys.argv[1:])
    out = args.out or ROOT
    failed = [] if args.render else measure_build(args, out / RESULTS)

    for path, text in generate(ROOT, Results.load(out / RESULTS)).items():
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
