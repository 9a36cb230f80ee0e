"""How the adapters identify a local model."""

import shutil
from pathlib import Path

import pytest

from quarry_store._engines.fingerprint import fingerprint, is_snapshot
from support import MIB, payload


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


def test_a_large_model_is_sampled_throughout(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quarry_store._engines.fingerprint._READ_BYTES_MAX", MIB)
    before = fingerprint(str(model))
    flip(model / "model-1.safetensors", 7 * MIB)
    assert fingerprint(str(model)) == before
    flip(model / "model-1.safetensors", 8 * MIB)
    assert fingerprint(str(model)) != before


def test_a_name_without_weights_has_no_fingerprint(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    assert [fingerprint(it) for it in (str(tmp_path), "Qwen/Qwen3-8B", "s3://bucket/model", "x" * 5000)] == [None] * 4


def test_only_a_path_with_a_commit_is_a_snapshot() -> None:
    assert is_snapshot(f"/cache/hub/models--Qwen--Qwen3-8B/snapshots/{'a' * 40}")
    assert not is_snapshot("/cache/hub/models--Qwen--Qwen3-8B/snapshots/latest")
