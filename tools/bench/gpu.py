#!/usr/bin/env python3
"""Measures Quarry on a GPU, with Qwen3-8B's shape and random weights. `gpu.sh` runs it.

It prints a table, in which each figure stands beside its reference from the same run. The single rounds go to the
standard error, and the servers' logs to the folder $QUARRY_GPU_LOGS. A part that fails does not stop the others.

    hits         the first token of a hit, beside vLLM's own cache in host memory and Mooncake's connector
    cold         cold prompts while all their KV is stored, beside a server without a store
    weights      `publish`, `publish_async` and `read_into`, beside a pinned copy and safetensors
    server       a server's first load and its pause, beside safetensors and a pinned copy
    checkpoints  the trainer's wait in `dcp.async_save`, beside a pinned copy

All 36 layers need 125 GiB on the GPU, 110 GiB of host memory and 30 GiB of disk. With fewer, these shrink about evenly.
"""

import argparse
import faulthandler
import multiprocessing
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from harness.command_line import folder, positive
from on_gpu import checkpoints, files, kv, weights
from on_gpu.report import Report, note, print_heading
from on_gpu.setup import FULL, SMALL, Setup
from vllm_on_device import LOGS

Job = Callable[[Setup, Report, ExitStack], None]
# The parts of a job share its cluster and servers.
JOBS: dict[Job, set[str]] = {
    kv.measure: {"hits", "cold"},
    weights.measure: {"weights", "server"},
    checkpoints.measure: {"checkpoints"},
}
PARTS = "hits", "cold", "weights", "server", "checkpoints"


def run_job(job: Job, setup: Setup, seconds: float) -> None:
    report = Report()
    with (LOGS / "bench-stacks.log").open("a") as stacks:
        faulthandler.dump_traceback_later(0.95 * seconds, file=stacks)
        with report.part(job.__module__), ExitStack() as cleanup:
            job(setup, report, cleanup)
    sys.exit(report.has_failed)


def succeeds(job: Job, setup: Setup, seconds: float) -> bool:
    """A process of its own returns all the job's memory, and can be ended whatever it waits for."""
    process = multiprocessing.get_context("spawn").Process(target=run_job, args=(job, setup, seconds))
    process.start()
    try:
        process.join(seconds)
    finally:
        if process.is_alive():
            note(f"FAILED: {job.__module__} has not ended; see {LOGS / 'bench-stacks.log'}")
            root = psutil.Process(process.pid)
            for member in [*root.children(recursive=True), root]:
                with suppress(psutil.NoSuchProcess):
                    member.kill()
    if process.exitcode and process.exitcode < 0:
        note(f"FAILED: {job.__module__} was ended by signal {-process.exitcode}")
    return process.exitcode == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="by default all")
    parser.add_argument("--small", action="store_true", help="a tiny model on the CPU, whose figures mean nothing")
    parser.add_argument("--layers", type=positive, help="the model's layers, for a smaller GPU or a shorter run")
    parser.add_argument("--data-nodes", type=positive, default=2, help="the data nodes on this host (default: 2)")
    parser.add_argument("--models", type=folder, help="keeps the model's files in this folder for the next run")
    parser.add_argument("--timeout", type=positive, help="the seconds for one group of parts (default: 300)")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"there is no part {min(unknown)!r}, only {', '.join(PARTS)}")

    size = SMALL if options.small else FULL
    size = replace(size, model=replace(size.model, layers=options.layers or size.model.layers))
    seconds = options.timeout or size.job_seconds
    LOGS.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="quarry-gpu-") as temporary:
        model_folder = (options.models or Path(temporary)) / f"qwen-{size.model.width}x{size.model.layers}"
        setup = Setup(size, set(options.parts or PARTS), options.data_nodes, model_folder, Path(temporary))
        if not succeeds(files.prepare, setup, seconds):
            return 1
        print_heading()
        results = [succeeds(job, setup, seconds) for job, parts in JOBS.items() if parts & setup.parts]
    note("all parts have ended" if all(results) else "some parts have FAILED")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
