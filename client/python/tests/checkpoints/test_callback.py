"""The callback for the Hugging Face Trainer. `test_recipes.py` runs it in a real one."""

import json
import os
import uuid
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import quarry_store as qs
from quarry_store import Client, Run
from quarry_store.huggingface import QuarryCallback
from ranks import Group
from states import long_form


@pytest.fixture
def run(client: Client) -> Run:
    return Run(client.create_objects(uuid.uuid4().hex, origin=None), "run")


def arguments(folder: Path) -> SimpleNamespace:
    return SimpleNamespace(output_dir=str(folder), local_process_index=0)


def save(callback: QuarryCallback, folder: Path, step: int) -> None:
    (folder / f"checkpoint-{step}/inner").mkdir(parents=True, exist_ok=True)
    (folder / f"checkpoint-{step}/inner/weights").write_text(f"of step {step}")
    (folder / f"checkpoint-{step}/empty").touch()
    callback.on_save(arguments(folder), SimpleNamespace(global_step=step), None)


def test_the_newest_folder_is_downloaded_and_older_ones_are_pruned(run: Run, tmp_path: Path) -> None:
    callback, elsewhere = QuarryCallback(run, keep_last=2), tmp_path / "elsewhere"
    assert callback.download(arguments(elsewhere)) is None
    for step in (1, 2, 3, 3):
        save(callback, tmp_path, step)
    assert [it.step for it in run.steps()] == [2, 3]
    assert callback.download(arguments(elsewhere)) == str(elsewhere / "checkpoint-3")
    files = {str(it.relative_to(elsewhere)): it.read_text() for it in elsewhere.rglob("*") if it.is_file()}
    assert files == {"checkpoint-3/inner/weights": "of step 3", "checkpoint-3/empty": ""}
    with pytest.raises(qs.AlreadyExistsError):
        save(QuarryCallback(run), tmp_path, 3)


def test_a_step_that_only_the_origin_has_is_pruned_too(client: Client, tmp_path: Path) -> None:
    run = Run(client.create_objects(uuid.uuid4().hex), "run")
    callback = QuarryCallback(run, keep_last=1)
    save(callback, tmp_path, 1)
    run.objects.persist(["run/step-1/.metadata"], 120)
    client.clear_namespace(run.objects.name)
    assert [(it.step, it.in_cluster) for it in run.steps()] == [(1, False)]
    # The origin's newest step stays until it has a newer one.
    save(callback, tmp_path, 2)
    run.objects.persist(["run/step-2/.metadata"], 120)
    save(callback, tmp_path, 3)
    assert 1 not in [it.step for it in run.steps()]


def test_a_missing_folder_and_foreign_metadata_are_refused(run: Run, tmp_path: Path) -> None:
    callback = QuarryCallback(run)
    with pytest.raises(FileNotFoundError):
        callback.on_save(arguments(tmp_path), SimpleNamespace(global_step=1), None)
    assert run.latest() is None
    for step, data in enumerate([b"\x80\x04", b"{}", json.dumps({"folder": "a", "files": ["../b"]}).encode()]):
        part = run.objects.put(f"{run.key(step)}/a/b", b"")
        run.objects.put(f"{run.key(step)}/.metadata", data, after=[part])
        with pytest.raises(qs.InvalidArgumentError):
            callback.download(arguments(tmp_path))
    assert list(tmp_path.iterdir()) == []


def save_with_best(callback: QuarryCallback, folder: Path, step: int, best: int, *, stops: bool = False) -> None:
    state = {"global_step": step, "best_model_checkpoint": str(folder / f"checkpoint-{best}")}
    (folder / f"checkpoint-{step}").mkdir(parents=True)
    (folder / f"checkpoint-{step}/trainer_state.json").write_text(json.dumps(state))
    args = SimpleNamespace(**vars(arguments(folder)), load_best_model_at_end=True)
    callback.on_save(args, SimpleNamespace(**state), SimpleNamespace(should_training_stop=stops))


def test_the_best_model_outlasts_every_prune_and_is_downloaded(run: Run, tmp_path: Path) -> None:
    callback, elsewhere = QuarryCallback(run, keep_last=1), tmp_path / "elsewhere"
    for step, best in ((1, 1), (2, 2), (3, 2), (4, 2)):
        save_with_best(callback, tmp_path, step, best)
    assert run.keep_last(1) == []
    assert [it.step for it in run.steps()] == [2, 4]
    state = json.loads(Path(callback.download(arguments(elsewhere)), "trainer_state.json").read_text())
    assert state == {"global_step": 4, "best_model_checkpoint": str(elsewhere / "checkpoint-2")}
    assert (elsewhere / "checkpoint-2/trainer_state.json").exists()
    run.delete(2)
    with pytest.warns(RuntimeWarning, match="the best model, of step 2"):
        callback.download(arguments(tmp_path / "third"))
    (elsewhere / "checkpoint-4/stale").touch()
    with pytest.warns(RuntimeWarning) as caught:
        callback.download(arguments(elsewhere))
    assert "such as stale" in str(caught[0].message)


def test_persist_every_also_uploads_the_best_and_the_last_save(client: Client, tmp_path: Path) -> None:
    run = Run(client.create_objects(uuid.uuid4().hex), "run")
    callback = QuarryCallback(run, persist_every=10, ttl=600)
    for step in (1, 2, 3):
        save_with_best(callback, tmp_path, step, 1, stops=step == 3)
    # This training stops between two saves.
    save_with_best(callback, tmp_path, 4, 1)
    callback.on_train_end(arguments(tmp_path), None, None)
    run.objects.persist([f"run/step-{step}/.metadata" for step in (1, 3, 4)], 120)
    assert [it.step for it in run.steps() if not it.in_origin] == [2]


def train(run: Run, folder: Path, stop: int) -> float:
    """Trains a weight that grows with each step and is best in step 2. Returns the weight at the end."""
    import torch
    import transformers

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1))

        def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": (-self.weight if self.training else (self.weight - 2).abs()).sum()}

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            control.should_training_stop |= state.global_step == stop

    # Transformers asks this even without a GPU, which the stand-ins for CUDA's libraries do not survive.
    torch.cuda.is_current_stream_capturing = lambda: False
    os.environ["LOCAL_RANK"] = "-1"
    each_step = {"save_steps": 1, "eval_steps": 1, "eval_strategy": "steps", "load_best_model_at_end": True}
    by_one = {"optim": "sgd", "learning_rate": 1, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    args = transformers.TrainingArguments(str(folder), max_steps=9, use_cpu=True, **each_step, **by_one)
    callback, model, data = QuarryCallback(run, keep_last=1), Model(), [{"labels": 0}] * 99
    trainer = transformers.Trainer(model, args, train_dataset=data, eval_dataset=data[:1], callbacks=[callback, Stop])
    trainer.train(resume_from_checkpoint=callback.download(args))
    return model.weight.item()


@long_form
def test_a_trainer_that_resumes_on_an_empty_disk_ends_with_the_best_model(run: Run, tmp_path: Path) -> None:
    with Group(1, joined=False, HF_HUB_OFFLINE="1") as group:
        assert [group.run(train, run, tmp_path / str(stop), stop)[0] for stop in (5, 8)] == [2, 2]
    assert [it.step for it in run.steps()] == [2, 8]
