"""Describes the machine, and writes the model's files."""

import os
from contextlib import ExitStack
from importlib.metadata import version

import psutil

from .report import Report, note
from .setup import Setup

SEED = 1


def prepare(setup: Setup, _report: Report, _cleanup: ExitStack) -> None:
    import torch

    device, model = setup.size.device, setup.size.model
    if device == "cuda" and not torch.cuda.is_available():
        raise SystemExit("torch sees no GPU. With --small, a small form runs without one")
    hardware = torch.cuda.get_device_name() if device == "cuda" else "No GPU"
    host = f"{os.cpu_count()} cores, {psutil.virtual_memory().total / 2**30:.0f} GiB"
    packages = ", ".join(f"{name} {version(name)}" for name in ("quarry-store", "torch", "vllm"))
    print(f"{hardware}, {host}; {packages}; {model.layers} layers, {model.weight_bytes / 1e9:.2f} GB\n", flush=True)

    if setup.parts != {"checkpoints"} and not (setup.model_folder / "config.json").exists():
        note(f"writing {setup.model_folder}")
        model.write(setup.model_folder, model.weights(SEED, device))
