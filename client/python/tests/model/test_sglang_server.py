"""SGLang serves a real model with Quarry as its storage tier. `tools/test-python --model` runs these tests."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

import quarry_store
from server import Answer, Server, documented, serve
from support import link_blobs
from weights import download, write_twin

pytestmark = pytest.mark.timeout(3600)

Start = Callable[[Path], AbstractContextManager[Server]]

# Each prompt has ten complete pages.
LOADED = 640
PROMPT = " ".join(f"Crate {n} of stone weighs {n * 37 % 101} tons." for n in range(50)) + " Crate 7 of stone weighs"


@pytest.fixture(scope="module")
def original() -> Path:
    return download(offline=True)


@pytest.fixture(scope="module")
def twin(original: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_twin(original, folder := tmp_path_factory.mktemp("twin") / "model")
    return folder


@pytest.fixture(scope="module")
def cluster() -> Iterator[Path]:
    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        yield cluster.file


@pytest.fixture(scope="module")
def start(cluster: Path, tmp_path_factory: pytest.TempPathFactory) -> Start:
    """Starts servers that find their model at the same path."""
    mount = tmp_path_factory.mktemp("mount") / "model"

    def start(model: Path) -> AbstractContextManager[Server]:
        mount.unlink(missing_ok=True)
        mount.symlink_to(model)
        return serve(mount, cluster)

    return start


@pytest.fixture(scope="module")
def tokens(start: Start, original: Path) -> list[int]:
    """The answer of a first server, which has stored the prompt's pages."""
    with start(original) as server:
        answer = server.ask(PROMPT)
    assert answer.loaded == 0
    return answer.tokens


def test_other_weights_at_the_same_path_have_their_own_pages_until_they_are_cleared(
    start: Start, twin: Path, tokens: list[int]
) -> None:
    with start(twin) as server:
        assert server.ask(PROMPT) == Answer(tokens, 0)
        assert server.ask(PROMPT) == Answer(tokens, LOADED)
        server.post("/hicache/storage-backend/clear")
        assert server.ask(PROMPT) == Answer(tokens, 0)
        assert server.ask(PROMPT) == Answer(tokens, LOADED)


def test_a_folder_hits_at_any_path_and_equal_replicas_share_after_an_update(
    start: Start, cluster: Path, original: Path, twin: Path, tokens: list[int], tmp_path: Path
) -> None:
    with serve(shutil.copytree(original, tmp_path / "elsewhere"), cluster) as server:
        assert server.ask(PROMPT) == Answer(tokens, LOADED)
        server.post("/update_weights_from_disk", model_path=str(twin), weight_version="2")
        assert server.ask(PROMPT) == Answer(tokens, 0)

    (copy := tmp_path / "copy").symlink_to(twin)
    with start(original) as server:
        server.post("/update_weights_from_disk", model_path=str(copy), weight_version="2")
        assert server.ask(PROMPT) == Answer(tokens, LOADED)
        # A trainer may write directly into the weights during a session. This one leaves them as they are.
        server.post("/begin_weight_update")
        server.post("/end_weight_update")
        assert server.ask(PROMPT) == Answer(tokens, LOADED)

        # A resumed run repeats its version with other weights.
        server.post("/update_weights_from_disk", model_path=str(original), weight_version="2")
        assert server.ask(PROMPT) == Answer(tokens, 0)
        assert "shares no blocks" not in server.log.read_text()


def test_a_model_from_the_hub_shares_by_its_commit_also_after_a_detach(
    cluster: Path, original: Path, twin: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = tmp_path / "models--acme--chat"
    (repository / "refs").mkdir(parents=True)
    (repository / "snapshots").mkdir()
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))

    def start_at(commit: str, model: Path) -> AbstractContextManager[Server]:
        link_blobs(shutil.copytree(model, repository / "snapshots" / commit))
        (repository / "refs/main").write_text(commit)
        return serve("acme/chat", cluster)

    with start_at("1" * 40, original) as server:
        cold = server.ask(PROMPT)
    assert cold.loaded == 0

    with serve("acme/chat", cluster) as server:
        assert server.ask(PROMPT) == Answer(cold.tokens, LOADED)
        server.send("DELETE", "/hicache/storage-backend")
        backend = {"hicache_storage_backend_extra_config_json": documented(cluster)[-1]}
        server.send("PUT", "/hicache/storage-backend", hicache_storage_backend="dynamic", **backend)
        assert server.ask(PROMPT) == Answer(cold.tokens, LOADED)
        assert "Python TreeCore" not in server.log.read_text()

    with start_at("2" * 40, twin) as server:
        assert server.ask(PROMPT) == cold
