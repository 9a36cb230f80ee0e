"""What `cargo xtask figures` makes of its results. Measuring needs root, and `--tiny` tries it."""

import json
import re
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3] / "tools/bench"))

from figures import summary, svg
from figures.__main__ import measure_each, parse, select
from figures.pages import RESULTS, generate, load_runs, replace_block
from figures.parts import Part, parts_of, read_phases, read_weights
from figures.results import FiguresError, Measured, Results, Setup
from figures.tables import call_us, number, share_of_limit
from figures.testbed import ROOT, check_quiet
from harness.paths import PathCheck
from quarry_store import Stats

MIB = 1 << 20
SETUP = Setup("command", "build", "sha256", "processors", "system", "software")


def test_the_pages_and_charts_agree_with_the_results() -> None:
    for path, text in generate(ROOT, load_runs(ROOT)).items():
        assert (ROOT / path).read_text() == text, f"{path} is out of date: run `cargo xtask figures --render`"


@pytest.mark.parametrize("run", RESULTS)
def test_the_published_results_are_a_whole_run_at_full_size(run: str) -> None:
    commands = load_runs(ROOT)[run].parts
    assert len(commands) == len(parts_of(run))
    assert not any("--tiny" in command for command in commands)


@pytest.mark.parametrize("name", vars(SETUP))
def test_results_of_another_build_or_machine_are_not_mixed(name: str) -> None:
    results = Results()
    results.continue_with(SETUP)
    results.continue_with(SETUP)
    with pytest.raises(FiguresError, match=f"have the {name}"):
        results.continue_with(replace(SETUP, **{name: "other"}))


def selected(*arguments: str, missing: tuple[str, ...] = ()) -> list[str]:
    """The commands that these arguments measure, after a run that lacks only the `missing` ones."""
    runs = {}
    for run in RESULTS:
        commands = [it.command for it in parts_of(run) if it.command not in missing]
        runs[run] = Results(SETUP, parts=dict.fromkeys(commands, Measured("today", 1, 0, {})))
    return [it.command for parts in select(parse(list(arguments)), runs).values() for it in parts]


def test_short_leaves_the_long_run_alone() -> None:
    runs = {run: Results() for run in RESULTS}
    assert list(select(parse(["--short"]), runs)) == ["short"]
    assert list(select(parse([]), runs)) == ["short", "long"]


def test_resume_measures_only_the_missing_parts() -> None:
    command = "quarry bench meta --filter leader-kill --seconds 1 -o json"
    assert selected("--resume", missing=(command,)) == [command]
    assert selected("--resume", "--seconds", "1.0") == []


def test_only_measures_the_matching_parts_again() -> None:
    assert [it.split()[2] for it in selected("--only", "full.py")] == ["quarry", "mooncake", "redis"]
    with pytest.raises(FiguresError, match="none of these commands contains 'typo'"):
        selected("--only", "typo")


def test_links_measures_the_scenarios_of_the_named_stores_again() -> None:
    assert selected("--links") == selected("--only", "scenario.py")
    assert {it.split()[-1] for it in selected("--links", "quarry", "sockets")} == {"quarry", "sockets"}
    with pytest.raises(SystemExit):
        selected("--links", "redis")


def test_a_part_is_discarded_if_the_hypervisor_took_the_processors() -> None:
    # User, nice, system, idle, I/O wait, interrupts, soft interrupts, steal, and the guests' part of the first two.
    before = "cpu  100 0 100 100 0 0 0 900 0 0\ncpu0 1"
    assert check_quiet(before, "cpu  400 0 400 490 0 0 0 910 200 0\ncpu0 1") == 0.01
    with pytest.raises(FiguresError, match="took 70%"):
        check_quiet(before, "cpu  200 0 200 200 0 0 0 1600 0 0\ncpu0 1")


def test_neither_a_failed_part_nor_an_interrupt_costs_the_other_parts(tmp_path: Path) -> None:
    def measure(part: Part) -> Measured:
        if part.command == "fails":
            raise FiguresError
        if part.command == "interrupted":
            raise KeyboardInterrupt
        return Measured("today", 1, 0, {part.command: 1})

    file, results = tmp_path / "results.json", Results(SETUP)
    assert measure_each([Part("fails"), Part("a")], measure, results, file) == ["fails"]
    with pytest.raises(KeyboardInterrupt):
        measure_each([Part("b"), Part("interrupted")], measure, results, file)
    assert Results.load(file).figures == {"a": 1, "b": 1}


@pytest.mark.parametrize(
    ("ours", "as_time", "as_rate"),
    [(1, "ahead", "behind"), (2.05, "level", "behind"), (3, "behind", "behind"), (5, "behind", "ahead")],
)
def test_a_verdict_is_against_the_best_rival(ours: float, as_time: str, as_rate: str) -> None:
    values = {"Quarry": ours, "Mooncake": 2, "Redis": 4}
    [time], [rate] = (summary.compare("", unit, values) for unit in (summary.SECONDS, summary.GIB_S))
    assert (time.verdict, time.rival) == (as_time, "Mooncake")
    assert (rate.verdict, rate.rival) == (as_rate, "Redis")


def test_a_missing_rival_gives_no_verdict() -> None:
    assert summary.compare("", summary.SECONDS, {"Quarry": 1, "Mooncake": None, "Redis": 4}) == []


def test_the_readme_has_figures_of_every_job() -> None:
    jobs = re.findall(r"^\| \*\*(.+):\*\*", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert jobs == ["KV cache", "checkpoints", "live weights", "small data"]


def test_the_readme_compares_the_local_path_with_the_faster_local_mode() -> None:
    times = {"quarry": 1000, "quarry-local": 3000, "mooncake-daemon": 4000, "mooncake-segment": 2000}
    text = summary.headlines({f"prefix/{store}/hit/48x2MiB": micros for store, micros in times.items()})
    assert "load 96 MiB of KV, same host | 3.00 ms | Mooncake's segment: 2.00 ms | 1.5x slower |" in text


def test_the_readme_counts_the_publish_against_a_broadcast() -> None:
    seconds = {"servers/small/publish_seconds": 2, "servers/small/all_seconds": 4, "gloo/small/all_seconds": 5}
    text = summary.headlines({f"weights/{case}": it for case, it in seconds.items()})
    assert "| 6.00 s | gloo's broadcast: 5.00 s | 1.2x slower |" in text


@pytest.mark.parametrize(
    ("is_local", "local_bytes", "call_bytes", "is_right"),
    [(False, 0, MIB, True), (False, 1, 1, False), (True, MIB, MIB, True), (True, 0, MIB, False), (True, 0, 1, True)],
)
def test_a_figure_must_take_the_path_that_it_names(
    is_local: bool, local_bytes: int, call_bytes: int, is_right: bool
) -> None:
    path = PathCheck(is_local)
    path.check(Stats({}, 0, MIB, 0, 0, 0, 0), call_bytes)
    with nullcontext() if is_right else pytest.raises(SystemExit, match="would be wrong"):
        path.check(Stats({}, 0, 2 * MIB, 0, 0, 0, 0, local_bytes=local_bytes), call_bytes)


def test_the_summary_names_each_loss_on_the_links() -> None:
    text = summary.overview({"links/quarry/grow/joined/of_ideal": 0.83, "links/mooncake/grow/joined/of_ideal": 0.91})
    assert "behind when four clients put beside a new node (0.83 of their rate against 0.91)" in text


def test_the_summary_says_how_often_the_cpu_limited_mooncake() -> None:
    text = summary.overview({"links/mooncake/grow/joined/cpu_idle": 0.01})
    assert text.endswith("In 1 of the cases, Mooncake used up the CPU.")


def test_a_share_shows_the_failures_of_one_round_and_a_busy_cpu() -> None:
    good = {"of_ideal": 0.8, "done": 1, "by_bytes": 1, "client_wire": 1, "cpu_idle": 0.01}
    report = json.dumps({"get 0": good, "get 1": good | {"of_ideal": 0.1, "done": 0.7}, "get 2": good})
    assert share_of_limit(read_phases("hot", report), "hot/get", "of_ideal") == "0.80† (10% failed)"


def test_repeated_cases_of_live_weights_count_with_their_median() -> None:
    report = "\n".join(json.dumps({"case": "servers", "seconds": seconds}) for seconds in (9, 2, 3))
    assert read_weights(report) == {"weights/servers/seconds": 3}


def test_a_get_counts_with_its_faster_form() -> None:
    figures = {"calls/redis/get/4KiB/batch1": 9, "calls/redis/get_into/4KiB/batch1": 3}
    assert [call_us(figures, store, "get", 4, 1) for store in ("redis", "quarry")] == [3, None]


def test_numbers_keep_the_digits_that_matter() -> None:
    assert " ".join(map(number, [1234.4, 12.34, 1.234, 0.123, 0.00123, 0, None])) == "1,234 12.3 1.23 0.12 0.0012 0 –"


def test_bars_and_points_are_proportional_to_their_values() -> None:
    series = [svg.Series("a", "#ff0000", [svg.Mark(value, "") for value in (1, 0.25, None)])]
    assert re.findall(r'width="(\S+)" height="15"', svg.bars("", "abc", series)) == ["380.0", "95.0", "0.0"]
    assert 'points="96.0,90.0 376.0,210.0"' in svg.curves("", "", [1, 4, 16], series)


def test_a_label_has_the_colour_of_its_curve_where_curves_cross() -> None:
    red = svg.Series("", "#ff0000", [svg.Mark(1, "red"), svg.Mark(0, "red")])
    blue = svg.Series("", "#000080", [svg.Mark(0, "blue"), svg.Mark(1, "blue")])
    labels = re.findall(r'<g fill="(\S+)"><text.*?>(\w+)', svg.curves("", "", [1, 4], [red, blue]))
    assert set(labels) == {("#a80000", "red"), ("#000080", "blue")}


def test_only_the_block_between_its_markers_is_replaced() -> None:
    page = "a<!-- begin x -->old<!-- end x -->b<!-- begin y -->"
    assert replace_block(page, "x", "new") == page.replace("old", "\n\nnew\n\n")
    with pytest.raises(FiguresError, match="end y"):
        replace_block(page, "y", "new")
