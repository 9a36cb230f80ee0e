"""The types with which the benchmarks check their arguments, and the rows of the tables that they print."""

import argparse
import json
from pathlib import Path


def output_file(text: str) -> Path:
    """Checks the path of a result before the benchmark runs."""
    if not Path(text).parent.is_dir():
        raise argparse.ArgumentTypeError(f"there is no folder {Path(text).parent}")
    return Path(text)


def folder(text: str) -> Path:
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"there is no folder {text}")
    return Path(text).resolve()


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("expected at least 1")
    return int(text)


def write_figures(file: Path, figures: dict[str, float]) -> None:
    """Writes them as rows like those of `quarry bench`."""
    file.write_text(json.dumps({"rows": [{"case": case, "value": value} for case, value in figures.items()]}, indent=1))


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)
