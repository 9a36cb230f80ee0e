"""Compares the Python client with the Rust client on one local cluster, and with Mooncake if it is installed.

The contenders take turns. Each cell is the median of the rounds. Needs numpy, and cargo for the Rust client.
"""

import argparse
import subprocess
import time
from contextlib import ExitStack
from importlib.util import find_spec
from statistics import median

import quarry_store
from processes import CONTENDERS, HERE, QUARANTINE, TIMEOUT, Process, start_mooncake

OPERATIONS = ["put", "get", "get_into"]
# Value size, values per call and values per round.
CASES = [(64 << 10, 1, 100), (64 << 10, 100, 1000), (1 << 20, 1, 100), (1 << 20, 100, 100)]
WARM_UP_ROUNDS = 2


def start_quarry(cleanup: ExitStack, profile: str, memory_gib: int) -> dict[str, Process]:
    example = ["--locked", "--profile", profile, "--features", "command", "--example", "rust_contender"]
    subprocess.run(["cargo", "build", *example], cwd=HERE, check=True)
    cluster = cleanup.enter_context(quarry_store.up(data_nodes=1, memory=memory_gib << 30))
    with cluster.connect() as client:
        space = client.create_namespace("bench", copies=1)
        # The first touch of memory is slow in virtual machines, so fill most of it once.
        keys = [str(number) for number in range(memory_gib * 850)]
        space.put_many(dict.fromkeys(keys, bytes(1 << 20)), timeout=TIMEOUT)
        space.delete_many(keys)
        time.sleep(QUARANTINE)
    return {
        "Python": Process(cleanup, *CONTENDERS, "quarry", cluster.file),
        "Rust": Process(cleanup, "cargo", "run", "--quiet", *example, cluster.file),
    }


def compare(contenders: dict[str, Process], rounds: int) -> None:
    print_row("case", *(f"{name} GiB/s" for name in contenders), *(f"÷ {name}" for name in list(contenders)[1:]))
    print_row("---", *["---:"] * (2 * len(contenders) - 1))
    for size, batch, count in CASES:
        seconds: dict[str, list[list[float]]] = {name: [] for name in contenders}
        for _ in range(WARM_UP_ROUNDS + rounds):
            for name, process in contenders.items():
                seconds[name].append(process.request(size, batch, count))
        for index, operation in enumerate(OPERATIONS):
            rates = [size * count / 2**30 / median(it[index] for it in own[-rounds:]) for own in seconds.values()]
            ratios = (f"{rates[0] / rate:.2f}" for rate in rates[1:])
            print_row(f"{operation} {batch} x {size >> 10} KiB", *(f"{rate:.3g}" for rate in rates), *ratios)


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--profile", default="wheel", help="the Cargo profile of the Rust client")
    parser.add_argument("--memory-gib", type=int, default=8, help="deleted values occupy it for some seconds")
    arguments = parser.parse_args()
    with ExitStack() as cleanup:
        contenders = start_quarry(cleanup, arguments.profile, arguments.memory_gib)
        if find_spec("mooncake"):
            contenders["Mooncake"] = Process(cleanup, *CONTENDERS, "mooncake", start_mooncake(cleanup))
        compare(contenders, arguments.rounds)


if __name__ == "__main__":
    main()
