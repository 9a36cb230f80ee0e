"""Real Lightning: its usual resume, and its default rotation on an origin that is slower than its saves."""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import fsspec
import pytest
import torch

import limited
import quarry_store
from quarry_store import Client, LocalCluster
from ranks import Group
from states import long_form
from support import MIB, eventually, nodes


@pytest.mark.parametrize("owner", ["saver", "logger", "disk"])
def test_ckpt_path_last_resumes_from_the_last_checkpoint(
    owner: str, cluster: LocalCluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.demos.boring_classes import BoringModel
    from lightning.pytorch.loggers import CSVLogger

    monkeypatch.setenv("QUARRY_CLUSTER", str(cluster.file))
    name = client.create_objects(f"lightning-{owner}", overwrite=True).name
    folder = str(tmp_path) if owner == "disk" else f"quarry://{name}/demo"

    def fit(steps: int) -> int:
        saver = ModelCheckpoint(None if owner == "logger" else folder, filename="last", every_n_train_steps=2)
        logger = owner == "logger" and CSVLogger(folder, version=0)
        trainer = lightning.Trainer(max_steps=steps, callbacks=[saver], logger=logger, accelerator="cpu")
        trainer.fit(BoringModel(), ckpt_path="last")
        return trainer.global_step

    assert [fit(4), fit(2)] == [4, 4]


def test_every_trainer_loads_the_adapter_and_gets_no_callback() -> None:
    for package in "lightning.pytorch", "pytorch_lightning":
        assert entry_points(group=f"{package}.callbacks_factory")["quarry"].load()() == []


_ROOT_ONLY = """
import multiprocessing, sys
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel

if __name__ == "__main__":
    saver = ModelCheckpoint(filename="last", every_n_train_steps=2, enable_version_counter=False)
    root, how, steps = sys.argv[1:]
    options = {"max_steps": int(steps), "logger": False, "accelerator": "cpu"}
    fit = lightning.Trainer(default_root_dir=root, callbacks=[saver], **options).fit
    job = multiprocessing.get_context("spawn").Process(target=fit, args=[BoringModel()], kwargs={"ckpt_path": "last"})
    # The strategy ddp_spawn also sends a pickled trainer to a new process.
    job.run() if how == "direct" else (job.start(), job.join(), sys.exit(job.exitcode))
"""


@long_form
@pytest.mark.parametrize("how", ["direct", "spawned"])
def test_ckpt_path_last_resumes_in_a_program_that_names_only_a_root(
    how: str, cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    """Each job is a new process, which has opened no URL before Lightning's search."""
    objects = client.create_objects(limited.fresh_name(), overwrite=True)
    (script := tmp_path / "train.py").write_text(_ROOT_ONLY)
    environment = os.environ | {"QUARRY_CLUSTER": str(cluster.file)}
    for steps in "4", "2":
        command = [sys.executable, script, f"quarry://{objects.name}/demo", how, steps]
        subprocess.run(command, env=environment, cwd=tmp_path, check=True, timeout=200)
    with objects.open("demo/checkpoints/last.ckpt") as file:
        assert torch.load(file)["global_step"] == 4


def train(cluster: Path, steps: int, resumes: bool) -> tuple[int, Any]:
    """Saves 1 MiB after every step. Returns the number of steps that it computed, and the weights."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer, self.computed = torch.nn.Linear(512, 512), 0

        def training_step(self, batch: Any) -> Any:
            self.computed += 1
            return torch.nn.functional.mse_loss(self.layer(batch), batch)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    os.environ["QUARRY_CLUSTER"] = str(cluster)
    os.environ.pop("LOCAL_RANK", None)
    torch.manual_seed(0)
    model, loader = Model(), torch.utils.data.DataLoader(torch.randn(1, 512))
    newest = "quarry://" + max(fsspec.filesystem("quarry").find("runs"), key=step_of) if resumes else None
    trainer = lightning.Trainer(default_root_dir="quarry://runs", max_epochs=steps, logger=False, accelerator="cpu")
    trainer.fit(model, loader, ckpt_path=newest)
    return model.computed, model.layer.weight.detach().numpy()


def step_of(path: object) -> int:
    return int(str(path).removesuffix(".ckpt").rpartition("=")[2])


@long_form
def test_the_default_rotation_resumes_on_a_new_cluster_at_most_one_save_behind(tmp_path: Path) -> None:
    def newest_in(origin: Path) -> int:
        return max(map(step_of, origin.glob("checkpoints/*.ckpt")), default=0)

    with quarry_store.up() as old, old.connect(timeout=60) as client, Group(1, joined=False) as group:
        objects, origin = client.create_objects("runs", upload_rate=MIB // 2), old.origin_folder / "runs"
        group.start(train, old.file, 1000, False)
        eventually(lambda: newest_in(origin), 200)
        # The cluster could be lost at any of these moments.
        saved, lags = 0, set()
        while saved < 6:
            saved = max((step_of(it.key) for it in objects.scan(cluster_only=True)), default=saved)
            lags.add(saved - newest_in(origin))
            time.sleep(0.02)
        for pid in nodes(old):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        shutil.copytree(origin, tmp_path / "origin")
    assert max(lags) == 1

    with quarry_store.up() as new, new.connect(timeout=60) as client, Group(1, joined=False) as group:
        shutil.copytree(tmp_path / "origin", new.origin_folder / "runs")
        client.create_objects("runs", origin="folder://runs")
        [(computed, found)] = group.run(train, new.file, saved + 2, True)
        [(_, expected)] = group.run(train, new.file, saved + 2, False)
    assert computed <= 3
    assert (found == expected).all()
