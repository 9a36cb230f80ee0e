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
from weights import download

pytestmark = pytest.mark.timeout(3600)

# This stops at the tensors that the loader hands to the model, to compare them.
VLLM_LOADER = """
import argparse, torch
from safetensors.torch import load_file
from vllm.config import DeviceConfig, LoadConfig, ModelConfig, VllmConfig
from vllm.model_executor.model_loader import get_model_loader

parser = argparse.ArgumentParser()
for name in ("stored", "model", "--load-format", "--served-model-name"):
    parser.add_argument(name)
flags = parser.parse_args()
model = ModelConfig(flags.model, served_model_name=flags.served_model_name)
load = LoadConfig(load_format=flags.load_format)
config = VllmConfig(model_config=model, load_config=load, device_config=DeviceConfig("cpu"))
loaded = dict(get_model_loader(config.load_config).get_all_weights(model, torch.nn.Module()))
torch.testing.assert_close(loaded, load_file(flags.stored), rtol=0, atol=0)
"""


def documented(words: str) -> str:
    """The guide's block of shell commands that has these words."""
    [block] = [block for block in code_blocks("docs/use/weights.md", "sh") if words in block]
    return block.replace("\\\n", "")


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The variables of an engine whose gateway has the model."""
    folder = tmp_path_factory.mktemp("streamer")
    (folder / "smollm2").symlink_to(download(offline=True))
    with quarry_store.up(gateway=True) as cluster:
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


def test_the_loader_of_vllm_yields_the_stored_tensors(environment: dict[str, str]) -> None:
    _, _, *flags = shlex.split(documented("vllm serve"))
    stored = download(offline=True) / "model.safetensors"
    subprocess.run([sys.executable, "-P", "-c", VLLM_LOADER, str(stored), *flags], env=environment, check=True)


def test_sglang_answers_with_the_streamed_weights(environment: dict[str, str]) -> None:
    _, _, _, *flags = shlex.split(documented("sglang.launch_server"))
    command = [sys.executable, str(HERE / "launch_on_cpu.py"), *flags, *FLAGS.split()]
    with running(command, environment, READY) as log:
        sampling = {"temperature": 0, "max_new_tokens": 2}
        reply = Server(log).post("/generate", text="The capital of France is", sampling_params=sampling)
    assert json.loads(reply)["text"] == " Paris."
