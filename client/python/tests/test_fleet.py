"""The arithmetic of the model of links in tools/bench. The model itself needs root."""

import sys
from dataclasses import replace
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3] / "tools/bench"))

from fleet.figures import Call, Phase
from fleet.network import Traffic
from fleet.options import Options, Verb
from fleet.trace import Request, ideal_lru
from greed.figures import growth
from overload.cell import Cell, Figures
from overload.teams import TeamCell, TeamFigures

BLOCK = 1 << 20
OPTIONS = Options(block=BLOCK >> 10, copies=2)
# A data node's link moves a million bytes per second.
MBIT = {1: 0, 101: 8, 102: 8, 201: 80}


def figures(verb: Verb, done: list[bool], seconds: float, *samples: dict[int, Traffic]) -> dict[str, object]:
    idle = dict.fromkeys(MBIT, Traffic(0, 0))
    counters = [idle, *(idle | it for it in samples)]
    phase = Phase(OPTIONS, verb, {201}, [101, 102], MBIT, [Call(seconds, done, "")], counters, seconds, 0)
    return phase.figures(is_paced=False)


def test_a_get_that_uses_one_link_after_the_other_reaches_half_of_the_ideal() -> None:
    first = {101: Traffic(BLOCK, 0), 201: Traffic(0, BLOCK)}
    both = {101: Traffic(BLOCK, 0), 102: Traffic(BLOCK, 0), 201: Traffic(0, 2 * BLOCK)}
    found = figures("get", [True, False, True, False], 2 * BLOCK / 1e6, first, both)
    expected = {"done": 0.5, "prefixes": 0.25, "of_ideal": 0.5, "by_bytes": 1, "at_once": 1, "node_shares": [50, 50]}
    assert expected.items() <= found.items()


def test_the_ideal_of_a_put_allows_for_its_copies() -> None:
    moved = {101: Traffic(0, BLOCK), 102: Traffic(0, BLOCK), 201: Traffic(2 * BLOCK, 0)}
    found = figures("put", [True], BLOCK / 1e6, moved)
    assert {"of_ideal": 1, "at_once": 2, "client_wire": 2}.items() <= found.items()


def test_the_ideal_cache_evicts_the_tail_of_a_prompt_before_its_head() -> None:
    requests = [Request(0, list(keys)) for keys in ("abc", "de", "abc")]
    assert [8 * ideal_lru(requests, capacity) for capacity in (2, 3, 4, 5)] == [0, 1, 2, 3]


def test_a_sweep_offers_its_load_and_never_reports_more_than_it_offered() -> None:
    light = Cell("save", "disks", load=0.5, callers=4, object_mib=32, mib_s=16)
    heavy = replace(light, load=16)
    assert (light.period, heavy.period) == (4, 0.125)
    assert light.useful(128 << 20, seconds=14) == 0.5
    assert heavy.useful(128 << 20, seconds=10) == 0.8


def test_only_calls_of_values_may_fail_under_overload_and_the_rate_must_hold() -> None:
    saves = Cell("save", "disks", load=16, callers=4, object_mib=32, mib_s=16)
    puts = replace(saves, name="durable")
    shed = Figures(useful=0.9, wire=2, disk=2, calls=4, slowest_s=10, cpu_s=1, cpu_idle=1, errors={"timeout": 1})
    assert saves.faults(shed) == replace(puts, load=0.5).faults(shed) == ["failures"]
    assert puts.faults(shed) == []
    assert puts.faults(replace(shed, useful=0.3)) == ["rate"]


def test_a_team_may_lose_half_of_a_bottleneck_but_nothing_to_a_slow_link_and_its_neighbour_must_not_starve() -> None:
    halved = TeamFigures(alone=4, beside=8, cpu_idle=1, errors={}, more={"neighbour": 1})
    assert TeamCell("share-save", "links").faults(halved) == []
    assert TeamCell("slow-save", "links").faults(halved) == ["team"]

    engine = TeamCell("engine", "links")
    assert engine.faults(replace(halved, alone=1, beside=0.9)) == ["team"]
    assert engine.faults(replace(halved, alone=1, beside=1, more={"neighbour": 0.3})) == ["neighbour"]


def test_a_sawtooth_levels_off_but_a_leak_does_not_even_behind_the_peak_of_a_catch_up() -> None:
    assert growth("memory", [[100 + at % 30] * 3 for at in range(100)]) is None
    assert "highest" in growth("memory", [[100, 100, 50 + 3 * at] for at in range(100)])
    assert "lowest" in growth("memory", [[500, 0, 0], *([50 + 3 * at] * 3 for at in range(100))])
