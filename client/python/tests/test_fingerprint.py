"""How the adapters identify a local model."""

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from quarry_store._kv.identity.fingerprint import fingerprint, is_snapshot
from quarry_store._kv.identity.model_files import examine
from quarry_store._kv.identity.sharing import Evidence
from support import MIB, link_blobs, payload


@pytest.fixture
def model(tmp_path: Path) -> Path:
    (folder := tmp_path / "model").mkdir()
    (folder / "config.json").write_text("{}")
    (folder / "model-1.safetensors").write_bytes(payload(1, 9 * MIB))
    (folder / "model-2.safetensors").write_bytes(payload(2, 100))
    return folder


def flip(file: Path, offset: int) -> None:
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


def test_a_copy_with_other_unrelated_files_is_the_same_model(model: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(model, tmp_path / "a copy", copy_function=shutil.copyfile)
    for name in ("README.md", "optimizer.pt", "._model-1.safetensors"):
        (copy / name).write_text("unrelated")
    assert fingerprint(str(model)) == fingerprint(f"{copy}/") is not None


@pytest.mark.parametrize(
    ("name", "offset"), [("config.json", 0), ("model-1.safetensors", 7 * MIB), ("model-2.safetensors", -1)]
)
def test_one_bit_makes_another_model(model: Path, name: str, offset: int) -> None:
    before = fingerprint(str(model)), fingerprint(str(model / name))
    flip(model / name, offset)
    assert fingerprint(str(model)) != before[0]
    assert fingerprint(str(model / name)) != before[1]


def test_every_span_of_every_thread_counts(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quarry_store._kv.identity.fingerprint._SPAN_BYTES", 4)
    monkeypatch.setattr("quarry_store._kv.identity.fingerprint._READ_BYTES", 2)
    (model / "model-1.safetensors").unlink()
    seen = {fingerprint(str(model))}
    for offset in range(100):
        flip(model / "model-2.safetensors", offset)
        seen.add(fingerprint(str(model)))
    assert len(seen) == 101


def test_the_files_that_an_index_names_count_wherever_they_lie(model: Path) -> None:
    (model / "parts").mkdir()
    (part := model / "parts/first").write_bytes(b"first")
    (model / "model.safetensors.index.json").write_text('{"weight_map": {"head": "parts/first"}}')
    before = fingerprint(str(model))
    flip(part, 0)
    assert fingerprint(str(model)) != before


def test_a_name_without_weights_has_no_fingerprint(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    assert [fingerprint(it) for it in (str(tmp_path), "Qwen/Qwen3-8B", "s3://bucket/model", "x" * 5000)] == [None] * 4


def test_only_a_path_with_a_commit_is_a_snapshot() -> None:
    assert is_snapshot(f"/cache/hub/models--Qwen--Qwen3-8B/snapshots/{'a' * 40}")
    assert not is_snapshot("/cache/hub/models--Qwen--Qwen3-8B/snapshots/latest")


def now() -> float:
    """A time that the file system's clock tells from those before and after it."""
    time.sleep(0.03)
    return time.time()


def overwrite_and_keep_the_times(link: Path) -> None:
    status = (file := link / "model-2.safetensors").stat()
    flip(file, 0)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


def switch_the_link(link: Path) -> None:
    link.unlink()
    link.symlink_to("older/model")


def swap_a_parent(link: Path) -> None:
    link.with_name("store").rename(link.with_name("gone"))
    link.with_name("older").rename(link.with_name("store"))


CHANGES = [
    overwrite_and_keep_the_times,
    switch_the_link,
    swap_a_parent,
    lambda it: (it / "model-1.safetensors").unlink(),
]


@pytest.mark.parametrize("change", CHANGES)
def test_files_are_no_evidence_after_a_change_on_their_path(model: Path, change: Callable[[Path], None]) -> None:
    for parent in ("store", "older"):
        shutil.copytree(model, model.with_name(parent) / "model")
    (link := model.with_name("current")).symlink_to("store/model")
    started = now()
    (model.with_name("store") / "unrelated").touch()
    assert examine([str(link)], started) == Evidence(f"files:{fingerprint(str(model))}")

    change(link)
    evidence = examine([str(link)], started)
    assert (evidence.content, evidence.allows_name) == ("", False)
    assert "changed while the engine started" in evidence.gap


def test_a_change_during_the_hashing_is_seen(model: Path) -> None:
    with patch("quarry_store._kv.identity.model_files.fingerprint", lambda _: flip(model / "config.json", 0) or "hash"):
        assert "config.json' changed" in examine([str(model)], now()).gap


@pytest.mark.parametrize("change", ["write", "replace", "link"])
def test_a_snapshot_whose_weights_were_altered_counts_by_its_files(model: Path, tmp_path: Path, change: str) -> None:
    link_blobs(snapshot := shutil.copytree(model, tmp_path / "models--org--model/snapshots" / ("a" * 40)))
    assert examine([str(snapshot)], now()) == Evidence(f"org/model@{'a' * 40}")

    weights = snapshot / "model-2.safetensors"
    if change != "write":
        weights.unlink()
    if change == "link":
        weights.symlink_to(model / "model-1.safetensors")
    else:
        weights.write_bytes(b"fine-tuned")
    assert examine([str(snapshot)], now()) == Evidence(f"files:{fingerprint(str(snapshot))}")


def test_a_model_and_its_draft_both_need_evidence(model: Path) -> None:
    hub, started = f"/cache/models--org--model/snapshots/{'a' * 40}", now()
    assert examine([hub, str(model)], started) == Evidence(f"org/model@{'a' * 40}+files:{fingerprint(str(model))}")
    evidence = examine([hub, "s3://bucket/draft"], started)
    assert (evidence.content, evidence.allows_name) == ("", True)


def test_no_name_stands_in_for_files_that_cannot_be_read(model: Path) -> None:
    with patch.object(Path, "open", side_effect=OSError("injected")):
        evidence = examine([str(model)], now())
    assert (evidence.content, evidence.allows_name) == ("", False)
