"""SGLang serves a real model with Quarry as its storage tier. `tools/test-python --model` runs these tests."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

import quarry_store
from server import Answer, Server, serve
from weights import download, write_twin

pytestmark = pytest.mark.timeout(3600)

Start = Callable[[Path], AbstractContextManager[Server]]

# Each prompt has ten complete pages.
LOADED = 640
PROMPT = " ".join(f"Crate {n} of stone weighs {n * 37 % 101} tons." for n in range(50)) + " Crate 7 of stone weighs"
OTHER_PROMPT = PROMPT.replace("stone", "sand")


@pytest.fixture(scope="module")
def original() -> Path:
    return download(offline=True)


@pytest.fixture(scope="module")
def twin(original: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_twin(original, folder := tmp_path_factory.mktemp("twin") / "model")
    return folder


@pytest.fixture(scope="module")
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Start]:
    """Starts servers that share a namespace and find their model at the same path."""
    mount = tmp_path_factory.mktemp("mount") / "model"
    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)

        def start(model: Path) -> AbstractContextManager[Server]:
            mount.unlink(missing_ok=True)
            mount.symlink_to(model)
            return serve(mount, cluster.file)

        yield start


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


def test_pages_survive_a_restart_and_follow_the_weights(
    start: Start, original: Path, twin: Path, tokens: list[int]
) -> None:
    with start(original) as server:
        assert server.ask(PROMPT) == Answer(tokens, LOADED)

        server.post("/update_weights_from_disk", model_path=str(twin), weight_version="2")
        assert server.ask(PROMPT) == Answer(tokens, 0)
        assert server.ask(PROMPT) == Answer(tokens, LOADED)
        other = server.ask(OTHER_PROMPT)
        assert "shares no blocks" not in server.log.read_text()

        # A trainer may write directly into the weights during a session, so this counts as an update.
        server.post("/begin_weight_update")
        server.post("/end_weight_update")
        assert server.ask(PROMPT) == Answer(tokens, 0)
        assert "their version is still '2'" in server.log.read_text()

        server.post("/update_weights_from_disk", model_path=str(original))
        assert server.ask(PROMPT) == Answer(tokens, 0)
        server.post("/hicache/storage-backend/clear")

    with start(original) as server:
        assert server.ask(PROMPT) == Answer(tokens, LOADED)
        assert server.ask(OTHER_PROMPT) == Answer(other.tokens, 0)
