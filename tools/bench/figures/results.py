"""The JSON file of a run. It has one setup, so its figures cannot come from different builds or machines."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

# Each figure by the name of its case, such as `prefix/quarry/hit/48x2MiB`.
Figures = dict[str, float]


class FiguresError(Exception):
    pass


@dataclass(frozen=True)
class Setup:
    """Everything but the parts that decides the figures."""

    command: str
    build: str
    sha256: str
    """Of the wheel, or of the programs and the library in a folder of Cargo."""
    processors: str
    system: str
    software: str


@dataclass(frozen=True)
class Measured:
    started: str
    seconds: int
    stolen: float
    """The share of the processors' time that the hypervisor took."""
    figures: Figures


@dataclass
class Results:
    setup: Setup | None = None
    note: str = ""
    parts: dict[str, Measured] = field(default_factory=dict)
    """The parts that succeeded, by their commands."""

    @classmethod
    def load(cls, file: Path) -> "Results":
        if not file.exists():
            return cls()
        try:
            saved = json.loads(file.read_text())
            parts = {command: Measured(**part) for command, part in saved["parts"].items()}
            return cls(Setup(**saved["setup"]), saved["note"], parts)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise FiguresError(f"{file} does not hold the results of a run: {error!r}") from error

    def save(self, file: Path) -> None:
        # An interrupt must not cost the earlier parts.
        partial = file.with_suffix(".partial")
        partial.parent.mkdir(parents=True, exist_ok=True)
        partial.write_text(json.dumps(asdict(self), indent=2) + "\n")
        partial.replace(file)

    def continue_with(self, setup: Setup) -> None:
        """Refuses a setup that differs from that of the parts so far."""
        for name, expected in asdict(self.setup or setup).items():
            if (found := getattr(setup, name)) != expected:
                raise FiguresError(
                    f"the results have the {name} {expected!r}, but this run has {found!r}: "
                    "measure all parts again, or pass --out with a new folder"
                )
        self.setup = setup

    @property
    def figures(self) -> Figures:
        return {case: value for part in self.parts.values() for case, value in part.figures.items()}
