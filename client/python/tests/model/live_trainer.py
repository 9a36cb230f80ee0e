"""Two FSDP ranks under torchrun: `live_trainer.py FOLDER`.

Once the file `FOLDER/go-STEP` exists, they train and publish that step, and export it to `FOLDER/STEP`.
"""

import itertools
import os
import shutil
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM

import quarry_store


def train(folder: Path) -> None:
    launcher = os.getppid()
    dist.init_process_group("gloo")
    model = AutoModelForCausalLM.from_pretrained(folder / "base", dtype=torch.float32)
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    policy = quarry_store.connect(timeout=60).weights("models", "policy")
    print("trainer ready", flush=True)
    for step in itertools.count(1):
        while not (folder / f"go-{step}").exists():
            # torchrun gives each rank a session of its own, which outlives a killed launcher.
            if os.getppid() != launcher:
                return
            time.sleep(0.05)
        tokens = torch.randint(1000, (1, 16))
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

        whole = {name: tensor.full_tensor() for name, tensor in model.state_dict().items()}
        if dist.get_rank() == 0:
            shutil.copytree(folder / "base", folder / str(step))
            plain = AutoModelForCausalLM.from_pretrained(folder / "base", dtype=torch.float32)
            plain.load_state_dict(whole)
            plain.save_pretrained(folder / str(step))
        policy.publish(model, step=step)


if __name__ == "__main__":
    train(Path(sys.argv[1]))
