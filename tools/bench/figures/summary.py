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
    """`values` has each store's figure by its name, and Quarry's first.

    Returns no comparison if one is missing, because that might have been the best.
    """
    rivals = {store: value for store, value in values.items() if value is not None}
    if len(rivals) < len(values):
        return []
    ours = rivals.pop(next(iter(rivals)))
    theirs, rival = (max if unit.is_more_better else min)((value, store) for store, value in rivals.items())
    our_text, their_text = (number(it, unit.scale) + unit.suffix for it in (ours, theirs))
    ratio = max(ours, theirs) / min(ours, theirs) if ours and theirs else math.inf
    return [Comparison(label, _verdict(ours, theirs, unit), our_text, rival, their_text, ratio)]


def _verdict(ours: float, theirs: float, unit: Unit) -> str:
    if max(ours, theirs) <= LEVEL_RATIO_MAX * min(ours, theirs):
        return "level"
    return "ahead" if (ours > theirs) == unit.is_more_better else "behind"


def overview(figures: Figures) -> str:
    """The summary of docs/performance.md."""
    groups = _serving, _prompts, _calls, _rates, _checkpoints, _objects, _weights
    comparisons = sorted((it for group in groups for it in group(figures)), key=lambda it: VERDICTS.index(it.verdict))
    rows = [[it.label, it.verdict, it.ours, f"{it.rival}: {it.theirs}"] for it in comparisons]
    return "\n\n".join([markdown([["case", "Quarry is", "Quarry", "best rival"], *rows]), _links(figures)])


def headlines(figures: Figures) -> str:
    """The summary of the README. The tasks are fixed, so that no result decides whether it is shown."""
    jobs = {
        "KV cache": _prompts(figures),
        "checkpoints": _checkpoints(figures),
        "live weights": _weights(figures),
        "small data": _calls(figures) + _objects(figures),
    }
    rows = []
    for job, comparisons in jobs.items():
        for place, it in enumerate(comparisons):
            result = {"ahead": f"{it.ratio:.1f}x faster", "level": "level", "behind": f"{it.ratio:.1f}x slower"}
            task = it.label if place else f"**{job}:** {it.label}"
            rows.append([task, it.ours, f"{it.rival}: {it.theirs}", result[it.verdict]])
    return markdown([["task", "Quarry", "fastest rival", "Quarry is"], *rows])


def _serving(figures: Figures) -> list[Comparison]:
    def stores(users: int, name: str) -> dict[str, float | None]:
        return _by_store(figures, f"serving/{{}}/conversations/{users}/{name}", SERVED_BY)

    few, many = USERS[1], USERS[-1]
    document = _by_store(figures, "serving/{}/document/1/median_wait", SERVED_BY)
    return [
        *compare("vLLM's first token, one user of a document", SECONDS, document),
        *compare(f"vLLM's first token, {few} users", SECONDS, stores(few, "median_wait")),
        *compare(f"vLLM's first token, {many} users", SECONDS, stores(many, "median_wait")),
        *compare(f"vLLM's longest scheduling step, {many} users", SECONDS, stores(many, "longest_step")),
    ]


def _prompts(figures: Figures) -> list[Comparison]:
    cases = {
        "load 96 MiB of KV": ("hit/48x2MiB", CACHES),
        "load 96 MiB of KV, same host": ("hit/48x2MiB", SAME_HOST),
        "look up a prompt": ("lookup/4x256KiB", CACHES),
        "store 96 MiB of KV": ("store/48x2MiB", CACHES),
        "store 96 MiB of KV, same host": ("store/48x2MiB", SAME_HOST),
        "store 1 MiB of KV": ("store/4x256KiB", CACHES),
    }
    times = {label: _by_store(figures, f"prefix/{{}}/{case}", stores) for label, (case, stores) in cases.items()}
    return [it for label, values in times.items() for it in compare(label, MICROS_AS_MS, values)]


def _calls(figures: Figures) -> list[Comparison]:
    cases = {"get 4 KiB, `fresh=False`": "get", "put 4 KiB": "put"}
    times = {label: {NAMES[it]: call_us(figures, it, verb, 4, 1) for it in CACHES} for label, verb in cases.items()}
    return [it for label, values in times.items() for it in compare(label, MICROS_AS_MS, values)]


def _checkpoints(figures: Figures) -> list[Comparison]:
    """Local files are faster here than MinIO, which the table of all interfaces has too."""
    cases = {f"{verb} a checkpoint of 256 MiB": f"dcp/{verb}-1MiB-files" for verb in ("save", "load")}
    return [it for label, case in cases.items() for it in _everyday(figures, label, case)]


def _objects(figures: Figures) -> list[Comparison]:
    cases = {"put 2,000 objects of 2 KB": "small/put-many", "put 200 objects singly": "small/put"}
    return [it for label, case in cases.items() for it in _everyday(figures, label, case)]


def _everyday(figures: Figures, label: str, case: str) -> list[Comparison]:
    ours, theirs = breadth_us(figures, case)
    return compare(label, MICROS_AS_MS, {"Quarry": ours, RIVALS[CASES[case].rival]: theirs})


def _weights(figures: Figures) -> list[Comparison]:
    """A broadcast begins at the trainer, so Quarry's time includes the publish."""
    publish, reads = (figures.get(f"weights/servers/small/{it}_seconds") for it in ("publish", "all"))
    broadcast = figures.get("weights/gloo/small/all_seconds")
    sends = {"Quarry": publish and reads and publish + reads, "gloo's broadcast": broadcast}
    rates = {it: figures.get(f"local-weights/{it}") for it in ("read_into", "safetensors")}
    return [
        *compare("publish 25 MiB to twelve servers at 100 Mbit/s", SECONDS, sends),
        *compare("read weights, same host", GIB_S, rates),
    ]


def _rates(figures: Figures) -> list[Comparison]:
    lookups = {
        "Quarry": figures.get("conversation/quarry1/rate"),
        "Mooncake": figures.get("conversation/mooncake/rate"),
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

    verdicts = [it.verdict for it in cases]
    ahead, level = verdicts.count("ahead"), verdicts.count("level")
    text = f"Of {len(verdicts)} cases across slow links, Quarry is ahead of Mooncake in {ahead} and level in {level}"
    losses = [f"{it.label} ({it.ours} of their rate against {it.theirs})" for it in cases if it.verdict == "behind"]
    text += f", and behind when {_listed(losses)}." if losses else "."

    busy = sum(figures.get(f"links/mooncake/{phase}/cpu_idle", 1) < CPU_IDLE_MIN for phase in LINKS)
    return f"{text} In {busy} of the cases, Mooncake used up the CPU." if busy else text


def _by_store(figures: Figures, case: str, stores: Sequence[str] = CACHES) -> dict[str, float | None]:
    return {NAMES[store]: figures.get(case.format(store)) for store in stores}


def _listed(items: list[str]) -> str:
    return f"{', '.join(items[:-1])} and {items[-1]}" if len(items) > 1 else items[0]
