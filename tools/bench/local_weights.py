"""Publishes and reads layers of Qwen3-8B's shape on a data node's own host, beside safetensors from the page cache.

The tensors are in host memory. Each figure is the median of the rounds after the first, which touches the memory.
Needs torch and safetensors.
"""

import argparse
import json
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from harness.command_line import output_file, positive, print_row
from harness.paths import PathCheck, local_path
from harness.quarry import NAMESPACE, start_from_package
from harness.waits import TIMEOUT

ROUNDS = 5
# The rows and columns of a layer's matrices, as multiples of the model's width.
KINDS = {"q": (1, 1), "k": (0.25, 1), "v": (0.25, 1), "o": (1, 1), "gate": (3, 1), "up": (3, 1), "down": (1, 3)}

Tensors = dict[str, Any]


def random_model(layers: int, width: int) -> Tensors:
    return {
        f"layers.{layer}.{kind}_proj.weight": torch.randint(1 << 14, shape, dtype=torch.int16).view(torch.bfloat16)
        for layer in range(layers)
        for kind, factors in KINDS.items()
        for shape in [[int(it * width) for it in factors]]
    }


def seconds(**cases: Callable[[], object]) -> dict[str, float]:
    """The cases take turns, because the speed of a virtual machine's memory changes within seconds."""
    times: dict[str, list[float]] = {case: [] for case in cases}
    for _ in range(ROUNDS):
        for case, work in cases.items():
            began = time.perf_counter()
            work()
            times[case].append(time.perf_counter() - began)
    return {case: median(own[1:]) for case, own in times.items()}


def measure(cleanup: ExitStack, model: Tensors, size: int) -> dict[str, float]:
    """Returns the seconds of each case."""
    file = Path(cleanup.enter_context(TemporaryDirectory(prefix="quarry-"))) / "model.safetensors"
    save_file(model, file)
    os.sync()
    targets = {name: it.clone() for name, it in model.items()}

    # A node in service has touched its memory. It has room for all versions, so that none waits for a quarantine.
    os.environ["QUARRY_MEMORY__POPULATE"] = "true"
    memory = (1 + (size * (ROUNDS + 1) >> 30)) << 30
    cluster = start_from_package(cleanup, data_nodes=1, memory=memory)
    with local_path():
        client = cleanup.enter_context(cluster.connect(timeout=TIMEOUT))
    client.create_namespace(NAMESPACE, memory=True, copies=1, quota_bytes=memory)
    policy, path = client.weights(NAMESPACE, "policy"), PathCheck(is_local=True)

    times = seconds(publish=lambda: policy.publish(model, step=0))
    path.check(client.stats(), size)
    with policy.wait() as version:
        times |= seconds(
            safetensors=lambda: [targets[name].copy_(it) for name, it in load_file(file).items()],
            read_into=lambda: version.read_into(targets),
        )
        for target in targets.values():
            target.zero_()
        version.read_into(targets)
    path.check(client.stats(), size)
    assert all(torch.equal(targets[name], it) for name, it in model.items())
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=positive, default=4)
    parser.add_argument("--width", type=positive, default=4096)
    parser.add_argument("--out", type=output_file, help="a JSON file to write too")
    arguments = parser.parse_args()

    model = random_model(arguments.layers, arguments.width)
    size = sum(it.nbytes for it in model.values())
    with ExitStack() as cleanup:
        rates = {case: size / it / 2**30 for case, it in measure(cleanup, model, size).items()}
    print_row(f"{size >> 20} MiB", "GiB/s")
    print_row("---", "---:")
    for case, rate in rates.items():
        print_row(case, f"{rate:.2f}")
    if arguments.out:
        rows = [{"case": f"local-weights/{case}", "value": rate, "unit": "GiB/s"} for case, rate in rates.items()]
        arguments.out.write_text(json.dumps({"rows": rows}, indent=1))


if __name__ == "__main__":
    main()
