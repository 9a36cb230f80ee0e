"""vLLM and SGLang load a real model from a gateway, with the commands of the guide to weights."""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import quarry_store
from quarry_store._cluster.local import find_command
from server import ENVIRONMENT, FLAGS, HERE, READY, Server
from server_process import running
from support import code_blocks
from test_vllm_guide import HIT, ask_once, assert_like
from vllm_server import Answer
from weights import download, write_twin

pytestmark = pytest.mark.timeout(3600)


def documented(words: str) -> str:
    """The guide's block of shell commands that has these words."""
    [block] = [block for block in code_blocks("docs/use/model-files.md", "sh") if words in block]
    return block.replace("\\\n", "")


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The variables of an engine whose gateway has the model."""
    folder = tmp_path_factory.mktemp("streamer")
    (folder / "smollm2").symlink_to(download(offline=True))
    with quarry_store.up(gateway=True, memory="2GiB") as cluster:
        assert cluster.gateway
        variables = os.environ | ENVIRONMENT
        variables |= dict(word.split("=") for word in documented("export RUNAI").split() if word != "export")
        variables |= {
            "AWS_ACCESS_KEY_ID": cluster.gateway.access_key,
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": cluster.gateway.endpoint,
            "AWS_SECRET_ACCESS_KEY": cluster.gateway.secret_key,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "NO_PROXY": "*",
            "no_proxy": "*",
            "PATH": f"{Path(find_command()).parent}:{os.environ['PATH']}",
            "PYTHONPATH": ":".join(filter(None, [ENVIRONMENT["PYTHONPATH"], os.getenv("PYTHONPATH")])),
            "QUARRY_CLUSTER": str(cluster.file),
            "SGLANG_CACHE_DIR": str(folder / "sglang"),
            "VLLM_ASSETS_CACHE": str(folder / "vllm"),
            "VLLM_CACHE_ROOT": str(folder / "vllm"),
            "VLLM_NO_USAGE_STATS": "1",
        }
        subprocess.run(["sh", "-ec", documented("quarry cp")], cwd=folder, env=variables, check=True)
        yield variables


def test_vllm_shares_kv_by_the_streamed_tensors(environment: dict[str, str], tmp_path: Path) -> None:
    def run(*words: str) -> None:
        subprocess.run(["quarry", *words], env=environment, check=True)

    def answer(model: str) -> Answer:
        return ask_once(Path(environment["QUARRY_CLUSTER"]), model, *flags, **environment)

    _, _, url, *flags = shlex.split(documented("vllm serve"))
    run("namespace", "create", "kv", "--copies", "1")
    cold = answer(url)
    assert_like(answer(url), cold, cached_tokens=HIT)

    write_twin(download(offline=True), tmp_path / "twin")
    run("cp", *map(str, (tmp_path / "twin").iterdir()), "quarry://hub/smollm2/v2/")
    assert_like(answer(url.replace("v1", "v2")), cold, cached_tokens=0)


def test_sglang_answers_with_the_streamed_weights(environment: dict[str, str]) -> None:
    _, _, _, *flags = shlex.split(documented("sglang.launch_server"))
    command = [sys.executable, str(HERE / "launch_on_cpu.py"), *flags, *FLAGS.split()]
    with running(command, environment, READY) as log:
        sampling = {"temperature": 0, "max_new_tokens": 2}
        reply = Server(log).post("/generate", text="The capital of France is", sampling_params=sampling)
    assert json.loads(reply)["text"] == " Paris."
