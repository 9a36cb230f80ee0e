"""vLLM serves a real model through `lmcache server` and Quarry, with the commands of the guide.

The pinned vLLM is too new for LMCache, so run `tools/test-engine --serve lmcache==0.5.7.post1 vllm==0.33.0`.
The servers keep the guide's ports, so only one pair runs at a time.
"""

import json
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib.metadata import version
from pathlib import Path

import pytest

from quarry_store import LocalCluster
from server_process import running
from support import code_blocks, eventually
from vllm_models import write_even_heads
from vllm_server import ENVIRONMENT, FLAGS, Answer, Server, free_port
from weights import MODEL, download, write_twin

pytestmark = pytest.mark.timeout(3600)

CHUNKS = 2
HIT_TOKENS = CHUNKS * 256
PROMPT = " ".join(f"Crate {n} of stone weighs {n * 37 % 101} tons." for n in range(50)) + " Crate 7 of stone weighs"
READY = "Application startup complete"


def documented(block: int) -> list[str]:
    """The arguments of one of the guide's commands."""
    return shlex.split(code_blocks("docs/use/engines/lmcache.md", "sh")[block])[1:]


def lmcache_server(cluster: LocalCluster, *flags: str) -> AbstractContextManager[Path]:
    command = [sys.executable, "-P", "-m", "lmcache.cli.main"]
    command += [it.replace("/etc/quarry/cluster.toml", str(cluster.file)) for it in documented(0)]
    # By default, LMCache serves only engines whose GPU memory it can map.
    command += ["--l1-size-gb", "0.25", "--supported-transfer-mode", "engine_driven"]
    # The tests do not install OpenTelemetry's SDK.
    return running([*command, "--disable-metrics", *flags], ENVIRONMENT, READY)


@contextmanager
def serve(cluster: LocalCluster, model: Path | str, *flags: str) -> Iterator[Server]:
    """Starts vLLM with an LMCache server of its own, so that two of them have only Quarry in common."""
    assert version("vllm").startswith("0.33."), __doc__
    port, launcher = free_port(), Path(__file__).with_name("lmcache_vllm_on_cpu.py")
    subcommand, _, *arguments = documented(1)
    vllm = [sys.executable, str(launcher), subcommand, str(model), *arguments, "--port", str(port), *FLAGS.split()]

    with lmcache_server(cluster) as lmcache_log, running([*vllm, *flags], ENVIRONMENT, READY) as log:
        server = Server(port, log)
        # The engine hashes a folder in the background, and notices the result in its next step.
        eventually(lambda: server.ask("Hello", max_tokens=1) and "sharing as" in log.read_text())
        for file in (lmcache_log, log):
            print(*(line for line in file.read_text().splitlines() if "sharing as" in line))
        yield server


def wait_for_chunks(cluster: LocalCluster, count: int) -> None:
    with cluster.connect() as client:
        eventually(lambda: len(list(client.namespace("kv").list())) >= count)


def write_lora(model: Path, folder: Path, seed: int) -> None:
    """A random adapter for the values of every layer."""
    import torch
    from safetensors.torch import save_file

    config, rank = json.loads((model / "config.json").read_text()), 8
    width = config["hidden_size"]
    values = width // config["num_attention_heads"] * config["num_key_value_heads"]
    torch.manual_seed(seed)
    tensors = {
        f"base_model.model.model.layers.{layer}.self_attn.v_proj.lora_{name}.weight": 0.05 * torch.randn(shape)
        for layer in range(config["num_hidden_layers"])
        for name, shape in (("A", (rank, width)), ("B", (values, rank)))
    }
    folder.mkdir(exist_ok=True)
    save_file(tensors, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_text(json.dumps({"r": rank, "lora_alpha": 8, "target_modules": ["v_proj"]}))


def check(answer: Answer, cold: Answer, cached_tokens: int) -> None:
    print(f"{answer.cached_tokens} of {answer.prompt_tokens} tokens from Quarry, distance {answer.distance(cold):.1e}")
    assert (cold.cached_tokens, answer.cached_tokens) == (0, cached_tokens)
    assert answer.text == cold.text
    assert answer.distance(cold) < 1e-3


def test_a_model_from_the_hub_hits_in_a_second_server(own_cluster: LocalCluster) -> None:
    with serve(own_cluster, MODEL) as first:
        cold = first.ask(PROMPT)
        wait_for_chunks(own_cluster, CHUNKS)
    with serve(own_cluster, MODEL) as second:
        check(second.ask(PROMPT), cold, HIT_TOKENS)


def test_a_copy_of_a_folder_hits_and_other_weights_at_its_path_miss(own_cluster: LocalCluster, tmp_path: Path) -> None:
    model, copy = (shutil.copytree(download(offline=True), tmp_path / name) for name in ("model", "copy"))
    with serve(own_cluster, model) as first:
        cold = first.ask(PROMPT)
        wait_for_chunks(own_cluster, CHUNKS)
    with serve(own_cluster, copy) as second:
        check(second.ask(PROMPT), cold, HIT_TOKENS)

    shutil.rmtree(model)
    write_twin(copy, model)
    with serve(own_cluster, model) as twin:
        check(twin.ask(PROMPT), cold, 0)


def test_only_an_equal_lora_adapter_hits(own_cluster: LocalCluster, tmp_path: Path) -> None:
    model = download(offline=True)
    flags = ["--enable-lora", "--lora-modules", f"kept={tmp_path / 'kept'}", f"retrained={tmp_path / 'retrained'}"]
    write_lora(model, tmp_path / "kept", seed=1)
    write_lora(model, tmp_path / "retrained", seed=2)
    with serve(own_cluster, MODEL, *flags) as first:
        base, kept, old = (first.ask(PROMPT, model=name) for name in (MODEL, "kept", "retrained"))
        assert [it.cached_tokens for it in (base, kept, old)] == [0, 0, 0]
        wait_for_chunks(own_cluster, 3 * CHUNKS)

    write_lora(model, tmp_path / "retrained", seed=3)
    with serve(own_cluster, MODEL, *flags) as second:
        check(second.ask(PROMPT, model="kept"), kept, HIT_TOKENS)
        retrained = second.ask(PROMPT, model="retrained")
        check(retrained, second.ask(PROMPT, model="retrained", cache_salt="cold"), 0)
    assert min(base.distance(kept), old.distance(retrained)) > 1e-2


def test_an_engine_with_a_server_for_each_rank_hits(own_cluster: LocalCluster, tmp_path: Path) -> None:
    write_even_heads(download(offline=True), tmp_path / "model")
    port, transfer = free_port(), json.loads(documented(1)[-1])
    transfer["kv_connector_extra_config"]["lmcache.mp.server_urls"] = [
        "tcp://localhost:5555",
        f"tcp://localhost:{port}",
    ]
    flags = ["--tensor-parallel-size", "2", "--kv-transfer-config", json.dumps(transfer)]
    ports = ["--port", str(port), "--http-port", str(free_port())]

    with lmcache_server(own_cluster, *ports), serve(own_cluster, tmp_path / "model", *flags) as first:
        cold = first.ask(PROMPT)
        wait_for_chunks(own_cluster, 2 * CHUNKS)
    with lmcache_server(own_cluster, *ports), serve(own_cluster, tmp_path / "model", *flags) as second:
        check(second.ask(PROMPT), cold, HIT_TOKENS)
