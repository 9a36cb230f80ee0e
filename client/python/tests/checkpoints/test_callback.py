"""The callback for the Hugging Face Trainer. `test_recipes.py` runs it in a real one."""

import json
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest

import quarry_store as qs
from quarry_store import Client, Run
from quarry_store.huggingface import QuarryCallback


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
