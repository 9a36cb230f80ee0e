"""Where Quarry is ahead and where it is behind. Each verdict follows from the figures, against the best rival."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from interfaces.cases import CASES, RIVALS

from .parts import USERS
from .results import Figures
from .tables import CACHES, CPU_IDLE_MIN, LINKS, NAMES, SAME_HOST, SERVED_BY, breadth_us, call_us, markdown, number

VERDICTS = ("ahead", "level", "behind")
# Closer figures count as level. docs/performance.md states this margin.
LEVEL_RATIO_MAX = 1.05


@dataclass(frozen=True)
class Unit:
    suffix: str
    is_more_better: bool
    scale: float = 1


SECONDS = Unit(" s", is_more_better=False)
MICROS_AS_MS = Unit(" ms", is_more_better=False, scale=1e-3)
AMOUNT = Unit("", is_more_better=True)
GIB_S = Unit(" GiB/s", is_more_better=True)


@dataclass(frozen=True)
class Comparison:
    label: str
    verdict: str
    ours: str
    rival: str
    theirs: str
    ratio: float
    """The larger figure over the smaller one."""


def compare(label: str, unit: Unit, values: dict[str, float | None]) -> list[Comparison]:
    """The first value is Quarry's. Returns no comparison if one is missing, because that might have been the best."""
    rivals = {store: value for store, value in values.items() if value is not None}
    if len(rivals) < len(values):
        return []
    ours = rivals.pop(next(iter(rivals)))
    theirs, rival = (max if unit.is_more_better else min)((value, store) for store, value in rivals.items())
    our_text, their_text = (number(it, unit.scale) + unit.suffix for it in (ours, theirs))
    ratio = max(ours, theirs) / min(ours, theirs) if ours and theirs else math.inf
    return [Comparison(label, _verdict(ours, theirs, unit), our_text, NAMES[rival], their_text, ratio)]


def _verdict(ours: float, theirs: float, unit: Unit) -> str:
    if max(ours, theirs) <= LEVEL_RATIO_MAX * min(ours, theirs):
        return "level"
    return "ahead" if (ours > theirs) == unit.is_more_better else "behind"


def overview(figures: Figures) -> str:
    """The summary of docs/performance.md."""
    comparisons = _serving(figures) + _calls(figures) + _same_host(figures) + _rates(figures)
    comparisons.sort(key=lambda it: VERDICTS.index(it.verdict))
    rows = [[it.label, it.verdict, it.ours, f"{it.rival}: {it.theirs}"] for it in comparisons]
    table = markdown([["case", "Quarry is", "Quarry", "best rival"], *rows])
    return "\n\n".join([table, _breadth(figures), _links(figures)])


def headlines(figures: Figures) -> str:
    """The summary of the README."""
    rows = []
    for it in _calls(figures) + _same_host(figures):
        result = {"ahead": f"**{it.ratio:.1f}x faster**", "level": "level", "behind": f"{it.ratio:.1f}x slower"}
        rows.append([it.label, it.ours, f"{it.rival}: {it.theirs}", result[it.verdict]])
    return "\n\n".join([markdown([["task", "Quarry", "fastest rival", "Quarry is"], *rows]), _breadth(figures)])


def _serving(figures: Figures) -> list[Comparison]:
    def stores(users: int, name: str) -> dict[str, float | None]:
        return _by_store(figures, f"serving/{{}}/conversations/{users}/{name}", SERVED_BY)

    few, many = USERS[1], USERS[-1]
    document = _by_store(figures, "serving/{}/document/1/median_wait", SERVED_BY)
    return [
        *compare("vLLM's first token, one user of a document", SECONDS, document),
        *compare(f"vLLM's first token, {few} users", SECONDS, stores(few, "median_wait")),
        *compare(f"vLLM's first token, {many} users", SECONDS, stores(many, "median_wait")),
        *compare(f"vLLM's longest step, {many} users", SECONDS, stores(many, "longest_step")),
    ]


def _calls(figures: Figures) -> list[Comparison]:
    times = {
        "loading a long prompt (96 MiB)": _by_store(figures, "prefix/{}/hit/48x2MiB"),
        "loading a short prompt (1 MiB)": _by_store(figures, "prefix/{}/hit/4x256KiB"),
        "looking up a prompt": _by_store(figures, "prefix/{}/lookup/4x256KiB"),
        "storing a long prompt": _by_store(figures, "prefix/{}/store/48x2MiB"),
        "storing a short prompt": _by_store(figures, "prefix/{}/store/4x256KiB"),
        "one get of 4 KiB, `fresh=False`": {store: call_us(figures, store, "get", 4, 1) for store in CACHES},
        "one put of 4 KiB": {store: call_us(figures, store, "put", 4, 1) for store in CACHES},
    }
    return [it for label, values in times.items() for it in compare(label, MICROS_AS_MS, values)]


def _same_host(figures: Figures) -> list[Comparison]:
    cases = {"loading a long prompt, same host": "hit/48x2MiB", "storing a long prompt, same host": "store/48x2MiB"}
    times = {label: _by_store(figures, f"prefix/{{}}/{case}", SAME_HOST) for label, case in cases.items()}
    return [it for label, values in times.items() for it in compare(label, MICROS_AS_MS, values)]


def _breadth(figures: Figures) -> str:
    """Counts all cases against each rival."""
    counts = []
    for rival, name in RIVALS.items():
        times = (breadth_us(figures, case) for case in CASES if CASES[case].rival == rival)
        verdicts = [_verdict(ours, theirs, SECONDS) for ours, theirs in times if ours and theirs]
        counts.append(f"Against {name}, it {_counted(verdicts)}.")
    return f"The benchmarks also time Quarry in everyday cases, through all interfaces. {' '.join(counts)}"


def _counted(verdicts: list[str]) -> str:
    return f"wins {verdicts.count('ahead')} of {len(verdicts)} and loses {verdicts.count('behind')}"


def _rates(figures: Figures) -> list[Comparison]:
    lookups = {
        "quarry": figures.get("conversation/quarry1/rate"),
        "mooncake": figures.get("conversation/mooncake/rate"),
    }
    return [
        *compare("lookups per second", AMOUNT, lookups),
        *compare("puts into a full cache", GIB_S, _by_store(figures, "full/{}/full_gib_s")),
    ]


def _links(figures: Figures) -> str:
    """Counts all cases, and names each one in which Quarry is behind."""
    cases = []
    for phase, label in LINKS.items():
        cases += compare(label, AMOUNT, _by_store(figures, f"links/{{}}/{phase}/of_ideal", ["quarry", "mooncake"]))

    text = f"Against Mooncake across slow links, it {_counted([it.verdict for it in cases])}"
    losses = [f"{it.label} ({it.ours} of their rate against {it.theirs})" for it in cases if it.verdict == "behind"]
    text += f": when {_listed(losses)}." if losses else "."

    busy = sum(figures.get(f"links/mooncake/{phase}/cpu_idle", 1) < CPU_IDLE_MIN for phase in LINKS)
    return f"{text} In {busy} of the cases, Mooncake used up the CPU." if busy else text


def _by_store(figures: Figures, case: str, stores: Sequence[str] = CACHES) -> dict[str, float | None]:
    return {store: figures.get(case.format(store)) for store in stores}


def _listed(items: list[str]) -> str:
    return f"{', '.join(items[:-1])} and {items[-1]}" if len(items) > 1 else items[0]
