"""Real servers run the command of the tier's page. Equal weights hit, and others give the answer of a cold run.

The twin of a model gives the same answers, but fails with the original's KV.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import quarry_store
from support import link_blobs
from vllm_server import ENVIRONMENT, Answer, Server, documented_transfer, serve_as_documented
from weights import MODEL, download, write_twin

pytestmark = pytest.mark.timeout(3600)

PROMPT = " ".join(f"Crate {n} weighs {n * 37 % 101} tons." for n in range(30)) + " Crate 7 weighs"
# One chunk of eight blocks.
HIT = 256


def assert_like(answer: Answer, cold: Answer, *, cached_tokens: int) -> None:
    assert (cold.cached_tokens, answer.cached_tokens, answer.text) == (0, cached_tokens, cold.text)
    assert answer.distance(cold) < 1e-3


def ask(server: Server) -> Answer:
    """The reset waits for the stores, and leaves only Quarry's hits."""
    answer = server.ask(PROMPT)
    server.reset()
    assert "shares no blocks" not in server.log.read_text()
    return answer


def ask_once(cluster: Path, model: Path | str, *flags: str, **environment: str) -> Answer:
    with serve_as_documented(cluster, model, *flags, environment=environment) as server:
        return ask(server)


@pytest.fixture
def cluster() -> Iterator[Path]:
    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        yield cluster.file


@pytest.fixture(scope="module")
def model() -> Path:
    return download(offline=True)


@pytest.fixture(scope="module")
def twin(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_twin(model, folder := tmp_path_factory.mktemp("models") / "twin")
    return folder


def test_a_model_from_the_hub_hits_until_its_branch_moves(
    cluster: Path, model: Path, twin: Path, tmp_path: Path
) -> None:
    cold = ask_once(cluster, MODEL)
    repository = shutil.copytree(model.parents[1], tmp_path / model.parents[1].name, symlinks=True)
    assert_like(ask_once(cluster, MODEL, HF_HUB_CACHE=str(tmp_path)), cold, cached_tokens=HIT)

    link_blobs(shutil.copytree(twin, repository / "snapshots" / ("b" * 40)))
    (repository / "refs/main").write_text("b" * 40)
    assert_like(ask_once(cluster, MODEL, HF_HUB_CACHE=str(tmp_path)), cold, cached_tokens=0)


def test_a_folder_hits_at_any_path_until_its_weights_are_replaced(
    cluster: Path, model: Path, twin: Path, tmp_path: Path
) -> None:
    first, second = (shutil.copytree(model, tmp_path / name) for name in ("first", "second"))
    cold = ask_once(cluster, first)
    assert_like(ask_once(cluster, second), cold, cached_tokens=HIT)

    shutil.copy2(twin / "model.safetensors", first)
    assert_like(ask_once(cluster, first), cold, cached_tokens=0)


def test_replicas_share_after_an_update_but_a_repeated_version_joins_nothing(
    cluster: Path, model: Path, twin: Path
) -> None:
    def update(server: Server, folder: Path) -> None:
        server.request("POST", "/pause")
        server.request("POST", "/collective_rpc", {"method": "receive_weights", "args": [str(folder)]})
        server.request("POST", "/update_weight_version", {"new_version": "1"})
        server.request("POST", "/resume")

    flags = "--worker-extension-cls", "vllm_trainer.Extension"
    with serve_as_documented(cluster, model, *flags) as first, serve_as_documented(cluster, model, *flags) as second:
        cold = ask(first)
        update(first, twin)
        assert_like(ask(first), cold, cached_tokens=0)
        update(second, model)
        assert_like(ask(second), cold, cached_tokens=0)
        update(second, twin)
        assert_like(ask(second), cold, cached_tokens=HIT)


def test_a_trainer_in_the_engines_process_takes_no_kv_of_its_old_weights(
    cluster: Path, model: Path, twin: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    script, transfer = Path(__file__).with_name("vllm_trainer.py"), json.dumps(documented_transfer(cluster))
    command = [sys.executable, str(script), transfer, PROMPT, *map(str, (model, model, twin, twin, model))]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    answers = [json.loads(line.removeprefix("answer: ")) for line in output.splitlines() if line.startswith("answer: ")]
    assert [bool(cached_tokens) for cached_tokens, _ in answers] == [False, True, False, True, True]
    assert len({text for _, text in answers}) == 1
