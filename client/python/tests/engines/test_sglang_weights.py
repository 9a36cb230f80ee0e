"""Which SGLang servers share pages across training runs and LoRA adapters."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import sglang_imports  # noqa: F401

# isort: split
import pytest
from sglang.srt.arg_groups.lora_hook import check_lora_server_args
from sglang.srt.runtime_context import get_context
from sglang.srt.server_args import ServerArgs

import sglang_engine
from quarry_store import LocalCluster, Namespace
from quarry_store._engines.fingerprint import fingerprint
from sglang_engine import Engine, Start, starter

NO_RUN = {"training_run": None}


@pytest.fixture
def start(
    cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Start]:
    publish = sglang_engine.publish

    def publish_with_loras(arguments: ServerArgs, **options: object) -> None:
        """SGLang's launcher parses `--lora-paths` among checks that need a GPU."""
        check_lora_server_args(arguments)
        publish(arguments, **options)

    monkeypatch.setattr(sglang_engine, "publish", publish_with_loras)
    monkeypatch.chdir(tmp_path)
    yield from starter(cluster, namespace, monkeypatch, tmp_path)


def write_weights(folder: str, content: bytes) -> Path:
    """Writes a file that is older than this process, which stands for the server's."""
    file = Path(folder, "model.safetensors")
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(content)
    os.utime(file, (0, 0))
    return file


@pytest.mark.parametrize(
    ("flags", "version", "content"),
    [
        ("", "1", "{}"),
        (f"--lora-paths sql=/hub/models--org--sql/snapshots/{'a' * 40}", "1", "{}"),
        (
            "--lora-paths sql=adapter",
            "default",
            '{"adapter": "8cd44c2d5c2db84ac4f809526bb52c276fb0bb46bfb12c578933af5f92125eb6", '
            '"dummy": "b760f30ea6e05f834b976ac5aa6201de57fc20028b78e25cd4352d1a6373c530"}',
        ),
    ],
    ids=["version", "snapshot", "fingerprints"],
)
def test_a_server_without_updates_keeps_the_keys_of_release_0_3(
    start: Start, flags: str, version: str, content: str
) -> None:
    write_weights("dummy", b"model")
    write_weights("adapter", b"adapter")
    with patch("quarry_store._engines.sglang_keys.configuration_digest", return_value="digest"):
        engine = start(f"--served-model-name name --weight-version {version} {flags}", model="narrow", settings=NO_RUN)
    name = engine.controller.storage_config.model_name
    assert engine.storage._keys.scope() == (
        f'{{"engine": "sglang", "model": ["{name}", "dummy"], "configuration": "digest", '
        f'"weights": [null, "{version}"], "content": {content}, "random weights": false, "private": null, '
        '"pp": [0, 1], "cp": [0, 1]}',
        f'["sglang", "name", "dummy", [null, "{version}"], {content}]',
    )


def test_updated_servers_share_and_clear_only_within_their_run(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    def updated(run: str | None) -> Engine:
        engine = start(model="narrow", settings={"training_run": run})
        engine.update("2")
        return engine

    assert updated("a").store()
    assert updated("b").cache.clear_storage_backend()
    assert [updated(run).lookup() for run in "ab"] == [6, 0]
    assert "shares no blocks" not in caplog.text

    assert updated(None).store()
    assert updated(None).lookup() == 0
    assert caplog.text.count('setting "training_run"') == 2


def test_a_new_version_needs_a_run_even_if_the_backend_is_attached_later(start: Start) -> None:
    assert start("--weight-version 2", model="narrow", settings=NO_RUN).store()
    publish = sglang_engine.publish

    def publish_and_update(arguments: ServerArgs, **options: object) -> None:
        publish(arguments, **options)
        get_context().override("scheduler.weight_version", weight_version="2")

    with patch.object(sglang_engine, "publish", publish_and_update):
        assert start(model="narrow", settings=NO_RUN).lookup() == 0


def test_a_retrained_lora_has_other_keys_although_the_model_has_a_version(start: Start) -> None:
    def engine(weights: bytes) -> Engine:
        write_weights("adapter", weights)
        return start("--weight-version 1 --lora-paths sql=adapter", model="narrow", settings=NO_RUN)

    assert engine(b"first").store()
    assert [engine(weights).lookup() for weights in (b"other", b"first")] == [0, 6]


@pytest.mark.parametrize(("path", "cause"), [("/missing/adapter", "cannot be read"), ("adapter", "have changed")])
def test_a_lora_of_unknown_content_ends_sharing(
    start: Start, path: str, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    write_weights("adapter", b"first").touch()
    assert start(f"--lora-paths sql={path}", model="narrow").store()
    assert start(f"--lora-paths sql={path}", model="narrow").lookup() == 0
    assert f"{path!r} {cause}" in caplog.text


def test_one_rank_reads_the_model(start: Start, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    write_weights("dummy", b"model")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("SGLANG_RUN_ID", "launch")
    flags = "--weight-version default --tp-size 2"
    with patch("quarry_store._engines.shared_fingerprint.fingerprint", wraps=fingerprint) as reads:
        assert start(flags, model="mla").store()
        assert start(flags, model="mla", rank=1).lookup() == 6
    reads.assert_called_once_with("dummy")
