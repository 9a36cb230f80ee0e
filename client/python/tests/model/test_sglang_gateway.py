"""SGLang streams its weights from the gateway, so only its loaded tensors can identify them."""

import shlex
import subprocess
from pathlib import Path

import pytest

from server import Answer, serve
from test_sglang_server import LOADED, PROMPT
from test_streamer import documented, environment  # noqa: F401
from weights import download, write_twin

pytestmark = pytest.mark.timeout(3600)


def test_streamed_weights_share_by_their_tensors(
    environment: dict[str, str],  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    def answer(model: str) -> Answer:
        with serve(model, Path(environment["QUARRY_CLUSTER"]), *flags) as server:
            return server.ask(PROMPT)

    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    _, _, _, _, url, *flags = shlex.split(documented("sglang.launch_server"))
    write_twin(download(offline=True), twin := tmp_path / "twin")
    subprocess.run(["quarry", "namespace", "create", "kv", "--copies", "1"], check=True)
    subprocess.run(["quarry", "cp", *twin.iterdir(), "quarry://models/smollm2/v2/"], check=True)

    cold = answer(url)
    assert cold.loaded == 0
    assert answer(url) == Answer(cold.tokens, LOADED)
    assert answer(url.replace("v1", "v2")) == cold
