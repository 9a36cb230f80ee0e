"""The tables of docs/performance/tables.md. A figure that the results lack is a dash."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import product

from interfaces.cases import CASES, RIVALS

from .parts import DOCUMENT_USERS, HARD_CONVERSATIONS, LIMITED_SCENARIOS, LINK_STORES, RANKS, USERS
from .results import Figures

MISSING = "–"
NAMES = {
    "quarry": "Quarry",
    "mooncake": "Mooncake",
    "redis": "Redis",
    "quarry-local": "Quarry's local path",
    "quarry-pool": "with Quarry's pool",
    "mooncake-daemon": "Mooncake's daemon",
    "mooncake-segment": "Mooncake's segment",
    "sockets": "plain sockets",
    "connector": "Quarry",
    "files": "vLLM's file tier",
    "none": "no store",
}
CACHES = ("quarry", "mooncake", "redis")
# The modes for a client on the host that has the memory.
SAME_HOST = ("quarry-local", "mooncake-daemon", "mooncake-segment")
# `compare.py` has other names for these.
CONTENDERS = {"quarry": "python", "quarry-local": "local", "mooncake-daemon": "daemon", "mooncake-segment": "segment"}
# `serving.py` calls Quarry's tier "quarry". The connector stands for Quarry in the comparisons.
SERVED_BY = ("connector", "files", "none")
# With a smaller share of idle CPU, the cores may have been the limit instead of the links or disks.
CPU_IDLE_MIN = 0.05
SHAPES = {
    "4x256KiB": "4 × 256 KiB",
    "8x2x128KiB": "8 × 2 × 128 KiB, grouped",
    "512x70KB": "512 × 70 KB, grouped",
    "48x2MiB": "48 × 2 MiB",
    "32x2x1.25MiB": "32 × 2 × 1.25 MiB, grouped",
}
STEPS = {
    "miss": "lookup that misses",
    "lookup": "lookup that hits",
    "hit": "lookup and load",
    "again": "the same again",
    "store": "store",
}
SERVING_COLUMNS = {
    "cached": "cached tokens",
    "median_wait": "median s to the first token",
    "longest_step": "longest step, in CPU s",
}
SIZES = {4: "4 KiB", 64: "64 KiB", 1024: "1 MiB"}
LINKS = {
    "scale/put": "eight clients put",
    "scale/get": "eight clients get",
    "hot/get": "eight get one prefix",
    "one/put": "one fast client puts",
    "one/get": "one fast client gets",
    "grow/joined": "four clients put beside a new node",
}
OBJECT_LINKS = {
    "checkpoint/save": "eight clients save an object each",
    "checkpoint/load own": "each loads its own",
    "checkpoint/load same": "all load the same one",
    "checkpoint/load origin": "all load one from the origin",
}
# The label of each case, and that of its reference.
RATES = {
    "put/1MiB/copies1/best": ("cache put, 1 MiB", "raw fabric"),
    "get/1MiB/best": ("cache get, 1 MiB", "raw fabric"),
    "durable/put/1MiB/copies1/best": ("durable put, 1 MiB", "disk"),
    "durable/put/1MiB/copies2/writers64": ("durable put, 1 MiB, two copies, 64 writers", "disk"),
    "durable/put/1MiB/copies2/writers1": ("durable put, 1 MiB, two copies, one writer", "disk"),
    "durable/put/4KiB/copies2/writers16": ("durable put, 4 KiB, two copies, 16 writers", "disk"),
    "durable/put/4KiB/copies2/writers1": ("durable put, 4 KiB, two copies, one writer", "disk"),
    "object/put/streams1": ("object put, two copies", "the slower of fabric and disk"),
    "object/get/streams1": ("object get", "the slower of fabric and disk"),
    "object/upload": ("object upload", "a plain client, from memory"),
    "encryption/durable/put/1MiB": ("encrypted durable put, 1 MiB, two copies", "not encrypted"),
    "encryption/object/get": ("encrypted object get", "not encrypted"),
}

# The first row is the header.
Rows = Iterator[list[str]]


def all_tables(figures: Figures) -> dict[str, str]:
    tables = {
        "users": _users(figures),
        "hard-conversations": _hard_conversations(figures),
        "ranks": _ranks(figures),
        "prompts": _prompts(figures),
        "conversation": _conversation(figures),
        "links": _links(figures, LINKS, LINK_STORES),
        "object-links": _links(figures, OBJECT_LINKS, ["quarry"]),
        "calls": _calls(figures),
        "breadth": _breadth(figures),
        "full": _full(figures),
        "mixed": _mixed(figures),
        "rates": _rates(figures),
        "failures": _failures(figures),
        "weights": _weights(figures),
        "local-weights": _local_weights(figures),
        "servers": _servers(figures),
        "limited": _limited(figures),
    }
    return {name: markdown(rows) for name, rows in tables.items()}


def markdown(rows: Iterable[list[str]]) -> str:
    header, *body = rows
    rule = ["---"] + ["---:"] * (len(header) - 1)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [header, rule, *body])


def number(value: float | None, scale: float = 1) -> str:
    """Keeps two or three significant digits, and all those before the point."""
    if value is None:
        return MISSING
    value *= scale
    decimals = sum(0 < value < limit for limit in (100, 10, 0.1, 0.01))
    return f"{value:,.{decimals}f}"


def percent(share: float | None) -> str:
    return MISSING if share is None else f"{100 * share:.1f}".removesuffix(".0") + "%"


def _ratio(one: float | None, other: float | None) -> str:
    return number(one / other if one and other else None)


def share_of_limit(figures: Figures, case: str, name: str) -> str:
    """A rate in the scale model, with its failures, and with a dagger if the CPU may have limited it."""
    dagger = "†" if figures.get(f"{case}/cpu_idle", 1) < CPU_IDLE_MIN else ""
    failed = figures.get(f"{case}/failed")
    return number(figures.get(f"{case}/{name}")) + dagger + (f" ({percent(failed)} failed)" if failed else "")


def call_us(figures: Figures, store: str, verb: str, kib: int, batch: int) -> float | None:
    """The time of a call from Python. A get counts with the faster of the store's two forms."""
    client = CONTENDERS.get(store, store)
    cases = (f"calls/{client}/{form}/{kib}KiB/batch{batch}" for form in (verb, f"{verb}_into"))
    return min((figures[case] for case in cases if case in figures), default=None)


def _users(figures: Figures) -> Rows:
    yield ["workload", "users", *SERVING_COLUMNS.values()]
    for workload, users in [*product(["conversations"], USERS), *product(["document"], DOCUMENT_USERS)]:
        cases = [f"serving/{store}/{workload}/{users}" for store in ("connector", "quarry", "files", "none")]
        yield [workload, str(users), *_serving_cells(figures, cases)]


def _hard_conversations(figures: Figures) -> Rows:
    yield ["conversations with", "users", *SERVING_COLUMNS.values()]
    for label, (users, _) in HARD_CONVERSATIONS.items():
        cases = [f"{label}/serving/{store}/conversations/{users}" for store in ("connector", "quarry")]
        yield [label, str(users), *_serving_cells(figures, cases)]


def _serving_cells(figures: Figures, cases: Sequence[str]) -> Iterator[str]:
    for name in SERVING_COLUMNS:
        show = percent if name == "cached" else number
        yield " / ".join(show(figures.get(f"{case}/{name}")) for case in cases)


def _ranks(figures: Figures) -> Rows:
    yield ["workload", "bottleneck", "ranks", "share of its rate", "bytes sent per byte", "slowest rank, s"]
    for workload, bottleneck in [("save", "links"), ("save", "disks"), ("load", "links")]:
        for ranks in RANKS[workload]:
            case = sweep_case(workload, bottleneck, ranks)
            others = (number(figures.get(f"{case}/{name}")) for name in ("wire", "slowest_s"))
            yield [workload, bottleneck, str(ranks), share_of_limit(figures, case, "useful"), *others]


def sweep_case(workload: str, bottleneck: str, ranks: int) -> str:
    return f"sweep/{workload}/{bottleneck}/load1000/callers{ranks}"


def _prompts(figures: Figures) -> Rows:
    local, *rivals = SAME_HOST
    stores = *CACHES, local, "quarry-pool", *rivals
    yield ["ms per prompt", *(NAMES[it] for it in stores)]
    for step, shape in product(STEPS, SHAPES):
        times = (number(figures.get(f"prefix/{store}/{step}/{shape}"), 1e-3) for store in stores)
        yield [f"{STEPS[step]}: {SHAPES[shape]}", *times]


def _conversation(figures: Figures) -> Rows:
    labels = {
        "lookup": "µs for the lookup",
        "hit": "µs for lookup and load",
        "rate": "lookups per second, from eight engines",
        "cpu": "µs of the index's CPU for each of those",
        "loaded_cpu": "the same if they also load each hit",
    }
    yield ["a prefix of ten turns", "Quarry", "with eight shards", "Mooncake"]
    for name, label in labels.items():
        yield [label, *(number(figures.get(f"conversation/{it}/{name}")) for it in ("quarry1", "quarry8", "mooncake"))]


def _links(figures: Figures, labels: dict[str, str], stores: Sequence[str]) -> Rows:
    yield ["share of the links' rate", *(NAMES[it] for it in stores), "Quarry's bytes sent per byte"]
    for phase, label in labels.items():
        shares = (share_of_limit(figures, f"links/{store}/{phase}", "of_ideal") for store in stores)
        yield [label, *shares, number(figures.get(f"links/quarry/{phase}/client_wire"))]


def _calls(figures: Figures) -> Rows:
    yield ["ms per call", *(NAMES[it] for it in CACHES + SAME_HOST)]
    for verb, batch, kib in product(("put", "get"), (1, 100), SIZES):
        times = (number(call_us(figures, store, verb, kib, batch), 1e-3) for store in CACHES + SAME_HOST)
        yield [f"{verb} {batch} × {SIZES[kib]}", *times]


def breadth_us(figures: Figures, case: str) -> tuple[float | None, float | None]:
    """The times of Quarry and of the rival."""
    return figures.get(f"breadth/{case}/quarry"), figures.get(f"breadth/{case}/{CASES[case].rival}")


def _breadth(figures: Figures) -> Rows:
    yield ["case", "Quarry, ms", "rival", "its ms", "Quarry's lead"]
    for name, case in CASES.items():
        ours, theirs = breadth_us(figures, name)
        yield [case.label, number(ours, 1e-3), RIVALS[case.rival], number(theirs, 1e-3), _ratio(theirs, ours)]


def _full(figures: Figures) -> Rows:
    yield ["store", "empty, GiB/s", "full, GiB/s", "slowest call, ms", "hit rate", "memory with values", "refused puts"]
    for store in CACHES:
        numbers = (number(figures.get(f"full/{store}/{it}")) for it in ("empty_gib_s", "full_gib_s", "slowest_ms"))
        shares = (percent(figures.get(f"full/{store}/{it}_share")) for it in ("hit", "held", "refused"))
        yield [NAMES[store], *numbers, *shares]


def _mixed(figures: Figures) -> Rows:
    yield ["sizes of the values", "% of the memory with values"]
    for case, label in {"narrow": "1 to 2 MiB", "wide": "64 KiB to 8 MiB"}.items():
        yield [label, number(figures.get(f"full/mixed/{case}/memory"))]


def _rates(figures: Figures) -> Rows:
    yield ["GiB/s", "Quarry", "reference", "the reference is"]
    for case, (label, reference) in RATES.items():
        yield [label, number(figures.get(case)), number(figures.get(f"{case}/reference_value")), reference]


def _failures(figures: Figures) -> Rows:
    labels = {
        "outage/leader-kill/p50_us": "from SIGKILL of a shard's leader to the next put, median",
        "outage/leader-kill/p99_us": "the same, p99",
        "frozen/64KiB/batch100/p99.9/p50_us": "a get of 100 × 64 KiB while one of two holders freezes, median",
        "frozen/64KiB/batch100/p99.9/p99_us": "the same, p99",
        "durable/restart/present": "after SIGKILL of all nodes, until 2 GiB of durable values are available",
        "durable/restart/verified": "until all of them are read and verified",
    }
    yield ["event", "ms"]
    for case, label in labels.items():
        yield [label, number(figures.get(case), 1e-3)]


def _weights(figures: Figures) -> Rows:
    yield ["call", "MiB", "ms", "ms for raw values", "share of the raw rate", "bytes received per byte"]
    for size in ("large", "small"):
        reads = {f"read/{size}/{ranks}": f"read as one rank of {ranks}" for ranks in (1, 2, 4, 8, 3, 6, 16)}
        for case, label in {f"publish/{size}": "publish", **reads}.items():
            names = ("mib", "seconds", "raw_seconds", "received_per_byte")
            mib, own, raw, per_byte = (figures.get(f"weights/{case}/{name}") for name in names)
            yield [label, number(mib), number(own, 1e3), number(raw, 1e3), _ratio(raw, own), number(per_byte)]


def _local_weights(figures: Figures) -> Rows:
    yield ["call", "GiB/s", "over safetensors"]
    for case, label in {"read_into": "`read_into`", "publish": "`publish`", "safetensors": "safetensors"}.items():
        own, files = (figures.get(f"local-weights/{it}") for it in (case, "safetensors"))
        yield [label, number(own), _ratio(own, files)]


def _servers(figures: Figures) -> Rows:
    yield [
        "MiB",
        "s to publish",
        "s for one server",
        "s for twelve",
        "bytes of the busiest node over the mean",
        "s for gloo",
    ]
    for size in ("medium", "small"):
        names = ("mib", "publish_seconds", "one_seconds", "all_seconds", "busiest_of_mean")
        own = [figures.get(f"weights/servers/{size}/{name}") for name in names]
        gloo = figures.get(f"weights/gloo/{size}/all_seconds")
        yield [number(it) for it in (*own, gloo)]


def _limited(figures: Figures) -> Rows:
    yield ["case", "share of the unlimited rate"]
    for verb, batch, kib in [("get", 1, 4), *(("get", 100, kib) for kib in SIZES), ("put", 100, 1024)]:
        form = "get_into" if verb == "get" else verb
        free, limited = (
            figures.get(f"limited/calls/{it}/{form}/{kib}KiB/batch{batch}") for it in ("python", "limited")
        )
        yield [f"loopback: {verb} {batch} × {SIZES[kib]}", _ratio(free, limited)]
    for phase, label in (LINKS | OBJECT_LINKS).items():
        if phase.partition("/")[0] in LIMITED_SCENARIOS:
            free, limited = (figures.get(f"links/quarry/{it}{phase}/of_ideal") for it in ("", "limited/"))
            yield [f"links: {label}", _ratio(limited, free)]
