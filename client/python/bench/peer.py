"""Times one other store in the cases of `quarry bench calls`, for `cargo xtask peers`.

A run puts new values, gets each once, verifies it outside the timed call, and deletes all. The first run is a warm-up.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, Protocol

import numpy as np

SIZES = [4 << 10, 64 << 10, 1 << 20, 4 << 20]
BATCH = 100
POOL_BYTES = BATCH * max(SIZES)
VALUES_MAX = 2000


class Store(Protocol):
    def buffers(self, rows: Any) -> list[Any]: ...
    def put(self, keys: list[str], buffers: list[Any], size: int) -> None: ...
    def get(self, keys: list[str]) -> Sequence[Any]: ...
    def delete(self, keys: list[str]) -> None: ...


def output_file(text: str) -> Path:
    if not Path(text).parent.is_dir():
        raise argparse.ArgumentTypeError(f"there is no folder {Path(text).parent}")
    return Path(text)


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--runs", type=int, choices=range(1, 21), metavar="1..20", default=3)
    parser.add_argument("--out", type=output_file, required=True, help="the JSON file to write")
    return parser


def pools() -> tuple[Any, Any]:
    """The source of all values, and a target of the same size."""
    return np.resize(np.arange(251, dtype="u1"), POOL_BYTES), np.zeros(POOL_BYTES, "u1")


def time_calls(store: Store, prefix: str, rows: Any, batch: int) -> tuple[list[float], list[float]]:
    """Returns the seconds of each put and of each get."""
    count, size = rows.shape
    keys, buffers = [f"{prefix}/{at}" for at in range(count)], store.buffers(rows)
    calls = [slice(at, at + batch) for at in range(0, count, batch)]
    puts, gets = [], []
    for call in calls:
        began = perf_counter()
        store.put(keys[call], buffers[call], size)
        puts.append(perf_counter() - began)
    for call in calls:
        began = perf_counter()
        values = store.get(keys[call])
        gets.append(perf_counter() - began)
        assert all(np.array_equal(np.frombuffer(it, "u1"), row) for it, row in zip(values, rows[call], strict=True))
        del values
    store.delete(keys)
    return puts, gets


def measure(store: Store, source: Any, names: dict[int, tuple[str, str]], arguments: argparse.Namespace) -> None:
    """Writes the medians of the runs. `names` has the store's words for a put and a get, by values per call."""
    results = []
    for size in SIZES:
        count = min(VALUES_MAX, POOL_BYTES // size)
        rows = source[: count * size].reshape(count, size)
        for batch, operations in names.items():
            runs = [time_calls(store, f"{size}/{batch}/{run}", rows, batch) for run in range(1 + arguments.runs)]
            for operation, seconds in zip(operations, zip(*runs[1:], strict=True), strict=True):
                gib_s = median(rows.nbytes / 2**30 / sum(run) for run in seconds)
                p50_us = median(map(median, seconds)) * 1e6
                results.append({"op": operation, "size": size, "per_call": batch, "gib_s": gib_s, "p50_us": p50_us})
    arguments.out.write_text(json.dumps({"median": results}, indent=1))
