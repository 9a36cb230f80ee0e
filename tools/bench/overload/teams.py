"""The cells with two teams: what each team does, and whether the figures are acceptable. It does no I/O."""

from dataclasses import dataclass, field
from typing import Literal

from .cell import BOTTLENECKS, USEFUL_MIN

# The team's calls may take this many times as long as alone: if the neighbour needs little of the nodes, and if each
# team is due half of them.
UNHINDERED_MAX, HALVED_MAX = 1.5, 2.5
HITS_MIN = 0.95


@dataclass(frozen=True)
class Job:
    """Ranks on one host. They start together, and each moves one object."""

    operation: Literal["save", "load"]
    ranks: int
    object_mib: int


@dataclass(frozen=True)
class TeamWorkload:
    meaning: str
    scenario: Literal["transfer", "engine", "killed", "frozen", "disk"]
    team: Job | None = None
    neighbour: Job | None = None
    # The payload that the bottleneck carries.
    mib_s: float = 36
    bottlenecks: tuple[str, ...] = ("links",)
    # The rate of the neighbour's own link. Without a limit, it competes for the bottleneck.
    neighbour_mib_s: float | None = None

    @property
    def slowdown_max(self) -> float:
        return HALVED_MAX if self.scenario == "transfer" and self.neighbour_mib_s is None else UNHINDERED_MAX


TEAM_WORKLOADS = {
    "slow-load": TeamWorkload(
        "a load, beside 24 ranks that load through a slow link of their own",
        "transfer",
        team=Job("load", 1, 64),
        neighbour=Job("load", 24, 32),
        mib_s=72,
        neighbour_mib_s=2.5,
    ),
    "slow-save": TeamWorkload(
        "a save, beside 24 ranks that save through such a link",
        "transfer",
        team=Job("save", 1, 64),
        neighbour=Job("save", 24, 32),
        neighbour_mib_s=2.5,
    ),
    "share-load": TeamWorkload(
        "the loads of 2 ranks, beside those of 32, which must leave them half of the bottleneck",
        "transfer",
        team=Job("load", 2, 48),
        neighbour=Job("load", 32, 24),
        mib_s=24,
        bottlenecks=BOTTLENECKS,
    ),
    "share-save": TeamWorkload(
        "the same for saves",
        "transfer",
        team=Job("save", 2, 48),
        neighbour=Job("save", 32, 24),
        mib_s=24,
        bottlenecks=BOTTLENECKS,
    ),
    "engine": TeamWorkload(
        "an engine's hits, while 24 ranks load from the journals through the same links",
        "engine",
        neighbour=Job("load", 24, 48),
        mib_s=72,
    ),
    "engine-short": TeamWorkload(
        "the same beside 32 ranks whose reads are so short that they begin in the nodes' memory",
        "engine",
        neighbour=Job("load", 32, 32),
        mib_s=72,
    ),
    "killed-job": TeamWorkload(
        "puts of 1 MiB, from 5 s after a job was killed in its save",
        "killed",
        team=Job("save", 1, 1),
        neighbour=Job("save", 12, 64),
    ),
    "frozen-job": TeamWorkload(
        "the same after it was frozen, so that its connections stay open",
        "frozen",
        team=Job("save", 1, 1),
        neighbour=Job("save", 12, 64),
    ),
    "slow-disk": TeamWorkload(
        "the second save after a fourth node has joined, whose disk crawls", "disk", team=Job("save", 8, 24)
    ),
}


@dataclass(frozen=True)
class TeamFigures:
    # The seconds of the team's calls, or the share of an engine's blocks that hit.
    alone: float
    beside: float
    cpu_idle: float
    # The number of failed calls of both teams with each kind of message.
    errors: dict[str, int]
    # The figures that only some workloads have.
    more: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class TeamCell:
    name: str
    bottleneck: str

    @property
    def workload(self) -> TeamWorkload:
        return TEAM_WORKLOADS[self.name]

    @property
    def label(self) -> str:
        return f"{self.name}-{self.bottleneck}"

    @property
    def patience(self) -> float:
        """The seconds after which calls that still run count as failed."""
        return 40

    @property
    def has_hits(self) -> bool:
        return self.workload.scenario == "engine"

    def aim(self, alone: float) -> float:
        """The fewest hits, or the most seconds, that the team may have beside its neighbour."""
        return HITS_MIN if self.has_hits else alone * self.workload.slowdown_max

    def faults(self, figures: TeamFigures) -> list[str]:
        aim = self.aim(figures.alone)
        checks = {
            "team": figures.beside >= aim if self.has_hits else figures.beside <= aim,
            "neighbour": figures.more.get("neighbour", 1) >= USEFUL_MIN,
            "failures": not figures.errors,
        }
        return [name for name, holds in checks.items() if not holds]
