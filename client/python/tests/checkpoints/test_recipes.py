"""The code blocks of the page for trainers. Each trains, and then resumes in new processes."""

import io
import os
import sys
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from typing import Any

import pytest
import torch

from quarry_store import Client, LocalCluster, Run
from ranks import Group
from states import long_form
from stores import reserve_port
from support import code_blocks

PYTORCH, _TORCHTITAN, LIGHTNING, TRAINER = code_blocks("docs/use/checkpoints.md", "python")


def launch(cluster: LocalCluster, size: int, recipe: Any, *arguments: object) -> Any:
    """Runs `recipe` as torchrun would, and returns the first rank's result."""
    with ExitStack() as cleanup:
        environment = {"QUARRY_CLUSTER": str(cluster.file), "MASTER_PORT": str(reserve_port(cleanup))}
        group = cleanup.enter_context(Group(size, joined=False, HF_HUB_OFFLINE="1", **environment))
        return group.run(recipe, *arguments)[0]


def run_pytorch(steps: int) -> list[str]:
    sys.argv = ["train.py", str(steps)]
    torch.manual_seed(0)
    with redirect_stdout(io.StringIO()) as output:
        exec(PYTORCH, {"__name__": "__main__"})
    return output.getvalue().splitlines()


def test_the_pytorch_recipe_resumes_with_more_ranks(cluster: LocalCluster, client: Client) -> None:
    run = Run(client.create_objects("runs", exist_ok=True), "demo")
    lines = launch(cluster, 2, run_pytorch, 20) + launch(cluster, 4, run_pytorch, 40)
    assert [line.partition(",")[0] for line in lines] == [f"saved step {step}" for step in (10, 20, 30, 40)]
    losses = [float(line.split()[-1]) for line in lines]
    assert losses == sorted(losses, reverse=True)
    run.objects.persist("demo/step-40/.metadata", 120)
    assert len(list((cluster.origin_folder / "runs/demo/step-40").iterdir())) == 5


def run_lightning(folder: Path, steps: int) -> tuple[int, Any]:
    """Returns the number of steps that it computed, and the weights."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer, self.computed = torch.nn.Linear(8, 8), 0

        def training_step(self, batch: Any) -> Any:
            self.computed += 1
            self.log("loss", loss := torch.nn.functional.mse_loss(self.layer(batch), batch))
            return loss

        def on_train_start(self) -> None:
            self.trainer.log_every_n_steps = 1

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    os.chdir(folder)
    del os.environ["LOCAL_RANK"]
    torch.manual_seed(0)
    model = Model()
    exec(
        LIGHTNING,
        {"model": model, "loader": torch.utils.data.DataLoader(torch.randn(1, 8).expand(99, 8)), "steps": steps},
    )
    return model.computed, model.layer.weight.detach().numpy()


@long_form
def test_the_lightning_recipe_resumes_to_the_same_weights(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    _, expected = launch(cluster, 1, run_lightning, tmp_path, 30)
    client.objects("lightning").delete_prefix("demo/", timeout=120)
    assert launch(cluster, 1, run_lightning, tmp_path, 25)[0] == 25
    computed, found = launch(cluster, 1, run_lightning, tmp_path, 30)
    assert computed == 10
    assert (found == expected).all()
    # The logger appends to this file at each checkpoint.
    header, *rows = client.objects("lightning").get("demo/logs/version_0/metrics.csv").decode().splitlines()
    assert (header, [int(row.split(",")[-1]) for row in rows]) == ("epoch,loss,step", [*range(25)])


def run_trainer(folder: Path, steps: int, killed_in: int | None) -> tuple[int, Any]:
    """Returns the number of steps that it computed, and some weights. Each rank acts as a host with its own disk."""
    import transformers

    # Transformers asks this even without a GPU, which the stand-ins for CUDA's libraries do not survive.
    torch.cuda.is_current_stream_capturing = lambda: False
    os.environ.update(LOCAL_RANK="0", ACCELERATE_USE_CPU="true")
    (folder := folder / os.environ["RANK"]).mkdir(parents=True)
    os.chdir(folder)
    torch.manual_seed(0)
    sizes = {"vocab_size": 50, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    dataset = [{"input_ids": row, "labels": row} for row in torch.randint(50, (64, 16))]
    computed = []

    def count(*_: object) -> None:
        computed.append(1)
        assert len(computed) != killed_in, "interrupted"

    model.register_forward_hook(count)
    try:
        exec(TRAINER, {"model": model, "dataset": dataset, "steps": steps})
    except AssertionError as error:
        if str(error) != "interrupted":
            raise
    return len(computed), model.lm_head.weight.detach().numpy()


@long_form
@pytest.mark.parametrize("size", [1, 2])
def test_the_trainer_recipe_resumes_on_empty_disks_to_the_same_weights(
    size: int, cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    objects = client.create_objects("runs", exist_ok=True)
    _, expected = launch(cluster, size, run_trainer, tmp_path / "whole", 30, None)
    objects.persist(list(objects.list("finetune/")), 120)
    objects.delete_prefix("finetune/", timeout=120)
    assert launch(cluster, size, run_trainer, tmp_path / "first", 30, 25)[0] == 25
    computed, found = launch(cluster, size, run_trainer, tmp_path / "second", 30, None)
    assert computed == 10
    assert (found == expected).all()
    objects.persist(list(objects.list("finetune/")), 120)
    objects.delete_prefix("finetune/", timeout=120)
