"""Prints the table's rows as they come, and the failures of parts."""

import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from harness.command_line import print_row
from vllm_on_device import ServerError

Unit = Callable[[float], str]
_TRACEBACK_FRAMES = 4
_MESSAGE_CHARACTERS = 2000


def milliseconds(seconds: float) -> str:
    return f"{seconds * 1e3:,.0f} ms"


def rate(bytes_per_second: float) -> str:
    return f"{bytes_per_second / 1e9:.1f} GB/s"


def mebibytes(size: float) -> str:
    return f"{size / 2**20:,.0f} MiB"


def note(text: str) -> None:
    print(time.strftime("[%H:%M:%S]"), text, file=sys.stderr, flush=True)


def note_rounds(subject: str, seconds: Iterable[float], remark: str = "") -> None:
    note(f"{subject}: {', '.join(map(milliseconds, seconds))}{remark}")


def print_heading() -> None:
    print_row("figure", "Quarry", "reference", "ratio", "aim")
    print_row("---", "---:", "---", "---:", "---")


def compare(figure: str, unit: Unit, own: float, reference: str, other: float, aim: str = "") -> None:
    print_row(figure, unit(own), f"{unit(other)}, {reference}", f"{own / other:.2f}", aim)


class Report:
    def __init__(self) -> None:
        self.has_failed = False

    @contextmanager
    def part(self, name: str) -> Iterator[None]:
        """Reports a failure within the block, and goes on after it."""
        try:
            yield
        except KeyboardInterrupt:
            raise
        except (ServerError, SystemExit) as error:
            self.has_failed = True
            note(f"FAILED: {name}: {error}")
        # The errors of torch's checkpoints are no `Exception`.
        except BaseException as error:
            self.has_failed = True
            frames = "".join(traceback.format_tb(error.__traceback__, -_TRACEBACK_FRAMES))
            note(f"FAILED: {name}: {type(error).__name__}: {str(error)[-_MESSAGE_CHARACTERS:]}\n{frames}")
