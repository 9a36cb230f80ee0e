"""Compares puts and gets from Python on one local cluster with those of Mooncake and Redis, if they are installed.

"Python" and "Mooncake" use loopback TCP, as if the memory were on another host. "Local" is Quarry's local path, and
"Daemon" and "Segment" are Mooncake's modes for the client's own host. The contenders take turns. Each cell is the
median of the rounds. Needs numpy.
"""

import argparse
import json
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from harness.command_line import output_file, print_row
from harness.mooncake import has_mooncake, start_daemon, start_for_own_segment, start_mooncake
from harness.processes import Host, Process
from harness.quarry import QUARANTINE, limited_credentials, start_touched_cache
from harness.redis import has_redis, start_redis

HERE = Path(__file__).resolve().parent
CONTENDERS = [sys.executable, "-m", "calls.contenders"]
OPERATIONS = ["put", "get", "get_into"]
# Value size, values per call and values per round.
CASES = [
    (4 << 10, 1, 100),
    (4 << 10, 100, 1000),
    (64 << 10, 1, 100),
    (64 << 10, 100, 1000),
    (1 << 20, 1, 100),
    (1 << 20, 100, 100),
]
WARM_UP_ROUNDS = 2
MOONCAKE_BYTES = 1 << 30


def compare(contenders: dict[str, Process], rounds: int) -> list[dict[str, object]]:
    """Prints a table of rates, and returns the microseconds per call as rows like those of `quarry bench`."""
    rows: list[dict[str, object]] = []
    print_row("case", *(f"{name} GiB/s" for name in contenders), *(f"÷ {name}" for name in list(contenders)[1:]))
    print_row("---", *["---:"] * (2 * len(contenders) - 1))
    for size, batch, count in CASES:
        # These cases delete memory faster than it returns, so a put would wait for that of the case before.
        if size >= 1 << 20:
            time.sleep(QUARANTINE)
        seconds: dict[str, list[list[float]]] = {name: [] for name in contenders}
        for _ in range(WARM_UP_ROUNDS + rounds):
            for name, process in contenders.items():
                seconds[name].append(process.request(size, batch, count))
        for index, operation in enumerate(OPERATIONS):
            medians = {name: median(it[index] for it in own[-rounds:]) for name, own in seconds.items()}
            for name, took in medians.items():
                case = f"{name.lower()}/{operation}/{size >> 10}KiB/batch{batch}"
                rows.append({"case": f"calls/{case}", "value": took * 1e6 * batch / count, "unit": "us"})
            rates = [size * count / 2**30 / took for took in medians.values()]
            ratios = (f"{rates[0] / rate:.2f}" for rate in rates[1:])
            print_row(f"{operation} {batch} x {size >> 10} KiB", *(f"{rate:.3g}" for rate in rates), *ratios)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--memory-gib", type=int, default=8, help="deleted values occupy it for some seconds")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument(
        "--durable", action="store_true", help="Quarry and Redis sync each put; omits Mooncake and the local path"
    )
    kind.add_argument("--limited", action="store_true", help="adds a client that is limited to its namespace")
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    arguments = parser.parse_args()
    with ExitStack() as cleanup:
        file = start_touched_cache(cleanup, arguments.memory_gib)
        host = Host(cleanup, working_folder=HERE)
        role = "durable" if arguments.durable else "quarry"
        contenders = {"Python": host.start("Python", *CONTENDERS, role, file)}
        if arguments.limited:
            contenders["Limited"] = host.start("Limited", *CONTENDERS, "limited", file, limited_credentials(file))
        elif not arguments.durable:
            contenders["Local"] = host.start("Local", *CONTENDERS, "local", file)
        if has_mooncake() and not arguments.durable:
            modes = {
                "Mooncake": [start_mooncake(cleanup, MOONCAKE_BYTES)],
                "Daemon": [start_daemon(cleanup, MOONCAKE_BYTES)],
                "Segment": [start_for_own_segment(cleanup), str(MOONCAKE_BYTES)],
            }
            contenders |= {name: host.start(name, *CONTENDERS, name.lower(), *it) for name, it in modes.items()}
        if has_redis():
            port = start_redis(cleanup, is_durable=arguments.durable)
            contenders["Redis"] = host.start("Redis", *CONTENDERS, "redis", str(port))
        rows = compare(contenders, arguments.rounds)
    if arguments.out:
        arguments.out.write_text(json.dumps({"rows": rows}, indent=1))


if __name__ == "__main__":
    main()
