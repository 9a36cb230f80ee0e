"""Which vLLM engines share the chunks of a LoRA adapter."""

import gc
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from vllm.config import LoRAConfig
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from quarry_store._weights.live.adapters.paths import path_of
from support import link_blobs, logged_settings
from vllm_either import start
from vllm_rig import CHUNK_TOKENS, Engine, Start, folder

__all__ = ["folder", "start"]

HIT = CHUNK_TOKENS
PROMPT = range(CHUNK_TOKENS + 1)


@pytest.fixture
def serve(start: Start) -> Start:
    return partial(start, cpu_chunks=4, adjust=lambda config: setattr(config, "lora_config", LoRAConfig()))


def train(folder: Path, weights: bytes, name: str = "sql", number: int = 1) -> LoRARequest:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "adapter_config.json").write_text("{}")
    (folder / "adapter_model.safetensors").write_bytes(weights)
    return LoRARequest(name, number, str(folder))


def add(engine: Engine, lora: LoRARequest) -> str:
    with patch("vllm_rig.Request", partial(Request, lora_request=lora)):
        return engine.add(PROMPT)


def run(engine: Engine, lora: LoRARequest) -> int | None:
    return engine.finish(add(engine, lora))


def test_a_lora_that_is_retrained_at_its_path_has_other_keys(serve: Start, tmp_path: Path) -> None:
    assert [run(serve(), train(tmp_path, weights)) for weights in (b"first", b"other", b"first")] == [0, 0, HIT]


def test_the_log_shows_the_paths_that_keep_equal_loras_apart(
    serve: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folders = [tmp_path / "one", tmp_path / "other"]
    assert [run(serve(), train(it, b"equal")) for it in folders] == [0, 0]
    assert {f'path="{it}"' for it in folders} <= logged_settings(caplog.text)


def test_a_lora_that_changes_in_a_running_engine_is_private_until_it_gets_a_new_name(
    serve: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    engine = serve()
    engine.core.add_lora(lora := train(tmp_path, b"first"))
    assert run(serve(), lora) == 0
    # The workers may still hold the first weights, or read the second ones.
    train(tmp_path, b"second")
    other = serve()
    assert [run(engine, lora), run(other, lora)] == [0, 0]
    assert caplog.text.count("its files have changed") == 1

    renamed = LoRARequest("sql-2", 2, str(tmp_path))
    assert [run(engine, renamed), run(other, renamed)] == [0, HIT]
    assert [engine.run(PROMPT), other.run(PROMPT)] == [0, HIT]


def test_a_change_while_a_request_waits_keeps_its_chunks_private(serve: Start, tmp_path: Path) -> None:
    engine = serve()
    request = add(engine, train(tmp_path, b"first"))
    engine.step()
    train(tmp_path, b"second")
    assert engine.finish(request) == 0
    assert run(serve(), train(tmp_path, b"first")) == 0


def test_a_lora_without_readable_files_is_private_and_a_reset_drops_its_chunks(
    serve: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    engine, lora = serve(), LoRARequest("sql", 1, str(tmp_path / "only on the workers"))
    assert [run(engine, lora), run(serve(), lora)] == [0, 0]
    engine.reset()
    assert run(engine, lora) == 0
    assert caplog.text.count("its files cannot be read") == 2


@pytest.mark.parametrize(("first_is", "reused"), [("kept", 0), ("replaced", HIT), ("removed", HIT)])
def test_a_lora_is_private_if_the_workers_hold_another_under_its_number(
    serve: Start, tmp_path: Path, first_is: str, reused: int
) -> None:
    engine, lora = serve(), train(tmp_path / "second", b"second")
    engine.core.add_lora(train(tmp_path / "first", b"first"))
    if first_is == "removed":
        engine.core.remove_lora(1)
    engine.core.add_lora(LoRARequest("sql", 1, lora.lora_path, load_inplace=first_is == "replaced"))
    assert [run(engine, lora), run(serve(), lora)] == [0, reused]


def test_a_failed_load_can_be_repeated_with_complete_files(serve: Start, tmp_path: Path) -> None:
    engine = serve()
    engine.core.model_executor.add_lora.side_effect = [ValueError("truncated"), True]
    with pytest.raises(ValueError, match="truncated"):
        engine.core.add_lora(train(tmp_path, b"fir"))
    engine.core.add_lora(lora := train(tmp_path, b"first"))
    assert [run(engine, lora), run(serve(), lora)] == [0, HIT]


def test_the_commit_names_a_lora_from_a_hub(serve: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    (repository := tmp_path / "models--org--sql").joinpath("refs").mkdir(parents=True)

    def reused(commit: str) -> int | None:
        def download(_: LoRARequest) -> bool:
            train(repository / "snapshots" / commit, b"weights")
            link_blobs(repository / "snapshots" / commit)
            (repository / "refs/main").write_text(commit)
            return True

        engine, lora = serve(), LoRARequest("sql", 1, "org/sql")
        engine.core.model_executor.add_lora = download
        engine.core.add_lora(lora)
        return run(engine, lora)

    assert [reused(digit * 40) for digit in "aba"] == [0, 0, HIT]


def test_a_finished_request_keeps_its_digest_and_a_snapshot_needs_none(serve: Start, tmp_path: Path) -> None:
    engine = serve()
    digest = engine.keys.digest
    local = add(engine, train(tmp_path, b"first"))
    snapshot = add(engine, LoRARequest("hub", 2, f"/hub/models--org--sql/snapshots/{'a' * 40}"))
    before = digest(local)
    assert before != digest(snapshot) == digest("without a LoRA")

    engine.finish(local)
    gc.collect()
    assert digest(local) == before


def test_the_id_names_a_version_from_quarry_unless_its_number_holds_other_weights(serve: Start, tmp_path: Path) -> None:
    def version(number: int, name: str) -> LoRARequest:
        return LoRARequest("sql", number, path_of(name))

    first, second = serve(), serve()
    assert run(first, version(1, "1-ab")) == 0
    assert [run(second, version(1, "1-cd")), run(second, version(2, "1-ab"))] == [0, HIT]
    first.core.add_lora(train(tmp_path, b"first", number=2))
    assert run(first, version(2, "1-cd")) == 0
