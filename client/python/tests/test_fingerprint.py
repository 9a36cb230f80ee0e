"""How the adapters identify a local model."""

import fcntl
import io
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import pytest

from quarry_store._engines.fingerprint import fingerprint, is_snapshot
from quarry_store._engines.shared_fingerprint import shared_fingerprint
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


def test_a_sample_reads_only_its_pieces_and_keeps_the_value_of_release_0_3(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = []

    class NetworkFile(io.FileIO):
        """Its file system returns short reads."""

        read = io.RawIOBase.read

        def readinto(self, buffer: bytearray) -> int:
            counts.append(super().readinto(memoryview(buffer)[:300_000]))
            return counts[-1]

    def open_with_large_blocks(path: Path, _mode: str, buffering: int = -1) -> io.IOBase:
        return io.BufferedReader(NetworkFile(path), 2 * MIB) if buffering else NetworkFile(path)

    (tmp_path / "model.bin").write_bytes((bytes(range(251)) * 40_000)[: 8 * MIB])
    monkeypatch.setattr("quarry_store._engines.fingerprint._READ_BYTES_MAX", MIB)
    with patch.object(Path, "open", open_with_large_blocks):
        assert fingerprint(str(tmp_path)) == "03693052bbccc23ac7695e3d41fa1d5383dbcfbd8c4b14b2dda791ce4b680ec6"
    assert sum(counts) == MIB


@pytest.fixture
def results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder in which ranks share their fingerprints."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path / f"quarry-fingerprints-{os.geteuid()}"


def test_the_ranks_of_one_launch_read_a_model_once(model: Path, results: Path) -> None:
    with (
        patch("quarry_store._engines.shared_fingerprint.fingerprint", wraps=fingerprint) as reads,
        ThreadPoolExecutor(8) as ranks,
    ):
        assert set(ranks.map(shared_fingerprint, [str(model)] * 8, ["first"] * 8)) == {fingerprint(str(model))}
    assert reads.call_count == 1

    (first,) = results.iterdir()
    flip(model / "config.json", 0)
    assert shared_fingerprint(str(model), "second") == fingerprint(str(model))

    os.utime(first, (0, 0))
    shared_fingerprint(str(model), "second")
    assert not first.exists()


@pytest.mark.parametrize("cause", ["other users can write", "another rank has been reading"])
def test_a_rank_that_cannot_use_the_shared_result_reads_the_model(
    model: Path, results: Path, cause: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    shared_fingerprint(str(model), "launch")
    flip(model / "config.json", 0)
    monkeypatch.setattr("quarry_store._engines.shared_fingerprint._WAIT_SECONDS_MAX", 0.1)
    with next(results.iterdir()).open() as file:
        if "users" in cause:
            results.chmod(0o777)
        else:
            fcntl.flock(file, fcntl.LOCK_EX)
        assert shared_fingerprint(str(model), "launch") == fingerprint(str(model))
    assert cause in caplog.text
