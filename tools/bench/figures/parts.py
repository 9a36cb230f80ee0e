"""The parts of a run. A part is one benchmark command, which starts a cluster of its own."""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median

from .results import Figures

PYTHON = "python tools/bench"
USERS = (1, 8, 32, 128)
DOCUMENT_USERS = (1, 32)
RANKS = {"save": (1, 4, 16, 64, 256), "load": (1, 16, 256)}
CHECKPOINT_MIB = 1024
# With two copies on three nodes, this gives a link the 200 Mbit/s of the other scenarios.
BOTTLENECK_MIB_S = 36
LINK_STORES = ("quarry", "mooncake", "sockets")
BLOCK_SCENARIOS = {
    "scale": "scale",
    "hot": "hot --batch 128 --rounds 4",
    "one": "scale --clients 1 --client-mbit 1600 --batch 128",
    "grow": "grow --nodes 7 --clients 4 --region 128 --rounds 4",
}
OBJECT_SCENARIO = "checkpoint --mbit 100 --region 256 --object 96"
# These run again with limited credentials.
LIMITED_SCENARIOS = {"scale": BLOCK_SCENARIOS["scale"], "hot": BLOCK_SCENARIOS["hot"], "checkpoint": OBJECT_SCENARIO}
# The users and the further options of each hard case for the connector and the tier.
HARD_CONVERSATIONS = {
    "prompts of 128,000 tokens": (4, "--tokens 128000"),
    "a full cache": (32, "--block-kib 16 --in-use 0.8"),
    "a full cache with chunks of 1 MiB": (8, "--block-kib 128 --in-use 0.8"),
    "a link of 20 Mbit/s": (8, "--link-mbit 20"),
    "a frozen data node": (8, "--frozen-node"),
}
SUITES = (
    "durable --filter 1MiB/copies1/best",
    "durable --filter 1MiB/copies2",
    "durable --filter put/4KiB/copies2/writers1",
    "object --filter streams1",
    "object --filter object/upload",
    "meta --filter leader-kill",
    "calls --filter frozen",
    "durable --filter restart",
    "fabric --filter put/1MiB/copies1/best",
    "fabric --filter get/1MiB/best",
    "encryption --filter encryption",
    "full --filter full/mixed",
)
# These filters match no case with --tiny.
NOT_TINY = ("writers1", "leader-kill")


def read_rows(text: str) -> Figures:
    """Reads the report of `quarry bench`, or one of the same form from a script."""
    figures = {}
    for row in json.loads(text)["rows"]:
        figures[row["case"]] = row["value"]
        for name in ("reference_value", "p50_us", "p99_us"):
            if row.get(name) is not None:
                figures[f"{row['case']}/{name}"] = row[name]
    return figures


def read_rows_under(prefix: str, text: str) -> Figures:
    """For a part whose cases have the same names as those of another."""
    return {f"{prefix}/{case}": value for case, value in read_rows(text).items()}


def read_weights(text: str) -> Figures:
    """Reads the lines of `publish.py`. Of the lines with one case, it takes the medians."""
    samples = defaultdict(list)
    for line in map(json.loads, text.splitlines()):
        case = line.pop("case")
        for name, value in line.items():
            samples[f"weights/{case}/{name}"].append(value)
    return {name: median(values) for name, values in samples.items()}


def read_object(prefix: str, text: str) -> Figures:
    return {f"{prefix}/{name}": value for name, value in json.loads(text).items()}


def read_phases(prefix: str, text: str) -> Figures:
    """Reads the last line of `scenario.py`. Numbered phases, such as `get 0` and `get 1`, count as one."""
    samples = defaultdict(list)
    for phase, figures in json.loads(text.splitlines()[-1]).items():
        samples[re.sub(r" \d+$", "", phase)].append(figures)

    merged = {}
    for phase, own in samples.items():
        for name in ("of_ideal", "by_bytes", "client_wire", "cpu_idle"):
            merged[f"{prefix}/{phase}/{name}"] = median(it[name] for it in own)
        # A median would hide the failures of one round.
        merged[f"{prefix}/{phase}/failed"] = 1 - sum(it["done"] for it in own) / len(own)
    return merged


@dataclass(frozen=True)
class Part:
    command: str
    read: Callable[[str], Figures] = read_rows
    prints_report: bool = False
    """Otherwise, the command writes it to the file of `--out`."""
    timeout_seconds: float = 300


def short_parts(is_tiny: bool) -> Iterator[Part]:
    """The calls of one client beside other stores. They change most often, so they can be measured alone."""
    yield Part(f"{PYTHON}/prefix.py --rounds {1 if is_tiny else 11}", timeout_seconds=600)
    yield Part(f"{PYTHON}/local_weights.py --width {256 if is_tiny else 4096}")
    yield Part(f"{PYTHON}/compare.py {_calls(is_tiny)}", timeout_seconds=600)
    yield Part(f"{PYTHON}/breadth.py --rounds {1 if is_tiny else 3}", timeout_seconds=1200)
    full = "--memory-mib 512 --seconds 1" if is_tiny else "--memory-mib 2048 --seconds 10"
    for store in ("quarry", "mooncake", "redis"):
        yield Part(f"{PYTHON}/full.py {store} {full} --runs 1", partial(read_object, f"full/{store}"))


def long_parts(seconds: float, is_tiny: bool) -> Iterator[Part]:
    """All other parts. The figures of the README come first, so that a run which is cut short has them."""
    yield from _ranks("save", "links disks", is_tiny)
    # The most users take most of the time, so a failure there should not cost the rest of the curve.
    yield _serving("conversations", USERS[:-1], is_tiny)
    if not is_tiny:
        yield _serving("conversations", USERS[-1:], is_tiny)

    yield Part(f"{PYTHON}/conversation.py --rounds {'1 --seconds 1' if is_tiny else 15}")
    for name, arguments in BLOCK_SCENARIOS.items():
        yield from (_scenario(name, arguments, store, is_tiny) for store in LINK_STORES)

    for suite in SUITES:
        if not (is_tiny and suite.endswith(NOT_TINY)):
            yield bench(suite, seconds, is_tiny)
    yield _scenario("checkpoint", OBJECT_SCENARIO, "quarry", is_tiny)
    yield from _ranks("load", "links", is_tiny)
    yield _serving("document", DOCUMENT_USERS, is_tiny)

    yield Part(f"{PYTHON}/compare.py --limited {_calls(is_tiny)}", partial(read_rows_under, "limited"))
    for name, arguments in LIMITED_SCENARIOS.items():
        yield _scenario(f"limited/{name}", f"{arguments} --limited", "quarry", is_tiny)
    if not is_tiny:
        yield from (Part(f"{PYTHON}/publish.py {it}", read_weights, prints_report=True) for it in ("host", "servers"))
        for name, (users, options) in HARD_CONVERSATIONS.items():
            command = f"{_serving('conversations', [users], is_tiny).command} {options} --stores connector quarry"
            yield Part(command, partial(read_rows_under, name))


def parts_of(run: str, seconds: float = 1, is_tiny: bool = False) -> list[Part]:
    return list(short_parts(is_tiny) if run == "short" else long_parts(seconds, is_tiny))


def bench(suite: str, seconds: float, is_tiny: bool) -> Part:
    command = f"quarry bench {suite} --seconds {seconds:g}{' --tiny' if is_tiny else ''} -o json"
    return Part(command, prints_report=True, timeout_seconds=Part.timeout_seconds * max(seconds, 1))


def _calls(is_tiny: bool) -> str:
    return "--memory-gib 2 --rounds 1" if is_tiny else "--memory-gib 6 --rounds 7"


def _ranks(workload: str, bottlenecks: str, is_tiny: bool) -> Iterator[Part]:
    """The ranks share a checkpoint of one size. At the highest load, they all start together."""
    checkpoint_mib = 16 if is_tiny else CHECKPOINT_MIB
    for ranks in RANKS[workload]:
        if ranks <= checkpoint_mib:
            sizes = f"--callers {ranks} --object {checkpoint_mib // ranks} --mib-s {BOTTLENECK_MIB_S}"
            yield Part(f"{PYTHON}/sweep.py --workloads {workload} --bottlenecks {bottlenecks} --loads 1000 {sizes}")


def _serving(workload: str, users: Sequence[int], is_tiny: bool) -> Part:
    sizes = "--users 1 --tokens 500" if is_tiny else f"--users {' '.join(map(str, users))}"
    return Part(f"tools/bench/serving.sh --installed --workloads {workload} {sizes}", timeout_seconds=1800)


def _scenario(name: str, arguments: str, store: str, is_tiny: bool) -> Part:
    sizes = " --nodes 2 --clients 1 --rounds 1 --object 4" if is_tiny else ""
    command = f"{PYTHON}/scenario.py {arguments}{sizes} --store {store}"
    return Part(command, partial(read_phases, f"links/{store}/{name}"), prints_report=True)
