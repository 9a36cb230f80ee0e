"""The charts of docs/performance.md and the README."""

from itertools import product

from .parts import LINK_STORES, RANKS, USERS
from .results import Figures
from .svg import Mark, Series, bars, curves
from .tables import (
    CACHES,
    LINKS,
    NAMES,
    RATES,
    SAME_HOST,
    SERVED_BY,
    SIZES,
    call_us,
    number,
    percent,
    share_of_limit,
    sweep_case,
)

# These differ in lightness too, for readers who cannot tell the hues apart.
BLUE, ORANGE, GREEN, GREY = "#1f5fa8", "#e69f00", "#7fcdbb", "#b8bec6"
COLOURS = {"quarry": BLUE, "mooncake": ORANGE, "redis": GREEN, "sockets": GREY}
COLOURS |= {"connector": BLUE, "files": ORANGE, "none": GREY}


def all_charts(figures: Figures) -> dict[str, str]:
    """Each chart by the name of its file."""
    return {
        "users": _users(figures),
        "ranks": _ranks(figures),
        "links": _links(figures),
        "prompts": _prompts(figures),
        "batches": _batches(figures),
        "full-cache": _full_cache(figures),
        "limits": _limits(figures),
    }


def _users(figures: Figures) -> str:
    series = []
    for store in SERVED_BY:
        shares = [figures.get(f"serving/{store}/conversations/{users}/cached") for users in USERS]
        series.append(_of_store(store, [Mark(it, percent(it)) for it in shares]))
    return curves("Cached tokens in two vLLM servers, as a share of the possible", "concurrent users", USERS, series)


def _ranks(figures: Figures) -> str:
    def point(case: str) -> Mark:
        share, failed = figures.get(f"{case}/useful"), figures.get(f"{case}/failed")
        return Mark(share, f"{share or 0:.0%}" + (f", {percent(failed)} failed" if failed else ""))

    series = [
        Series(f"limited by {bottleneck}", colour, [point(sweep_case("save", bottleneck, it)) for it in RANKS["save"]])
        for bottleneck, colour in [("links", BLUE), ("disks", ORANGE)]
    ]
    return curves("Rate of saves, as a share of the bottleneck", "ranks that save at once", RANKS["save"], series)


def _links(figures: Figures) -> str:
    def bar(case: str) -> Mark:
        return Mark(figures.get(f"{case}/of_ideal"), share_of_limit(figures, case, "of_ideal"))

    series = [_of_store(store, [bar(f"links/{store}/{phase}") for phase in LINKS]) for store in LINK_STORES]
    return bars("Blocks on eight data nodes: share of the links' rate", list(LINKS.values()), series)


def _prompts(figures: Figures) -> str:
    def rates(step: str) -> list[Mark]:
        times = (figures.get(f"prefix/{store}/{step}/48x2MiB") for store in stores)
        return [_plain(96 / 2**10 / (micros / 1e6) if micros else None) for micros in times]

    stores = ["quarry", "mooncake", *SAME_HOST]
    labels = [NAMES[it] + ("" if it in SAME_HOST else " over TCP") for it in stores]
    series = [Series("lookup and load", BLUE, rates("hit")), Series("store", GREY, rates("store"))]
    return bars("A prompt of 96 MiB, from Python, GiB/s", labels, series)


def _batches(figures: Figures) -> str:
    def bar(store: str, verb: str, kib: int) -> Mark:
        micros = call_us(figures, store, verb, kib, 100)
        return _plain(100 * kib / 2**20 / (micros / 1e6) if micros else None)

    calls = list(product(("put", "get"), SIZES))
    series = [_of_store(store, [bar(store, *call) for call in calls]) for store in CACHES]
    return bars("Batches from Python, GiB/s", [f"{verb} 100 × {SIZES[kib]}" for verb, kib in calls], series)


def _full_cache(figures: Figures) -> str:
    empty, full = [], []
    for store in CACHES:
        rate, hits = figures.get(f"full/{store}/full_gib_s"), figures.get(f"full/{store}/hit_share")
        empty.append(_plain(figures.get(f"full/{store}/empty_gib_s")))
        full.append(Mark(rate, f"{number(rate)}, hit rate {percent(hits)}"))

    series = [Series("empty", GREY, empty), Series("full", BLUE, full)]
    return bars("Puts of 1 MiB into a cache, from Python, GiB/s", [NAMES[it] for it in CACHES], series)


def _limits(figures: Figures) -> str:
    cases = ["put/1MiB/copies1/best", "get/1MiB/best", "durable/put/1MiB/copies1/best"]
    cases += ["object/put/streams1", "object/get/streams1"]
    series = [
        _of_store("quarry", [_plain(figures.get(case)) for case in cases]),
        Series("raw fabric or disk", GREY, [_plain(figures.get(f"{case}/reference_value")) for case in cases]),
    ]
    return bars("Quarry from Rust beside the machine's limits, GiB/s", [RATES[it][0] for it in cases], series)


def _of_store(store: str, marks: list[Mark]) -> Series:
    return Series(NAMES[store], COLOURS[store], marks)


def _plain(value: float | None) -> Mark:
    return Mark(value, number(value))
