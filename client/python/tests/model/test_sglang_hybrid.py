"""SGLang serves a model with two host pools: a small, random gpt-oss, whose even layers have a sliding window."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from transformers import GptOssConfig, GptOssForCausalLM

import quarry_store
from server import Answer, serve
from weights import download

pytestmark = pytest.mark.timeout(3600)

LOADED = 640
PROMPT = " ".join(f"Crate {n} of stone weighs {n * 37 % 101} tons." for n in range(50)) + " Crate 7 of stone weighs"
FLAGS = ("--attention-backend", "intel_amx", "--swa-full-tokens-ratio", "0.5")


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder, tokenizer = tmp_path_factory.mktemp("gpt-oss"), download(offline=True)
    config = GptOssConfig(
        vocab_size=json.loads((tokenizer / "config.json").read_text())["vocab_size"],
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=4,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=64,
        num_local_experts=4,
        num_experts_per_tok=2,
        sliding_window=128,
        # With the default of 0.02, the answer would hardly depend on the prompt.
        initializer_range=0.2,
    )
    torch.manual_seed(0)
    GptOssForCausalLM(config).save_pretrained(folder)
    for file in tokenizer.glob("tokenizer*.json"):
        shutil.copy(file, folder)
    return folder


@pytest.fixture(scope="module")
def cluster() -> Iterator[Path]:
    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        yield cluster.file


@pytest.fixture(scope="module")
def cold(model: Path, cluster: Path) -> tuple[Answer, list[float]]:
    """The answer of a first server, which has stored the prompt's pages."""
    with serve(model, cluster, *FLAGS) as server:
        answer, logprobs = server.ask_with_logprobs(PROMPT)
    assert answer.loaded == 0
    return answer, logprobs


def test_a_second_server_with_other_limits_loads_both_pools_and_gives_the_same_answer(
    model: Path, cluster: Path, cold: tuple[Answer, list[float]]
) -> None:
    limits = ("--max-total-tokens", "8192", "--context-length", "1024", "--log-level", "debug")
    with serve(model, cluster, *FLAGS, *limits) as server:
        answer, logprobs = server.ask_with_logprobs(PROMPT)
    assert answer == Answer(cold[0].tokens, LOADED)
    assert logprobs == pytest.approx(cold[1], abs=1e-3)


def test_a_server_whose_configuration_file_has_other_rope_settings_loads_nothing(
    model: Path, cluster: Path, cold: tuple[Answer, list[float]], tmp_path: Path
) -> None:
    config = json.loads((model / "config.json").read_text())
    config["rope_parameters"]["rope_theta"] = 1000.0
    (file := tmp_path / "other.json").write_text(json.dumps(config))
    with serve(model, cluster, *FLAGS, "--decrypted-config-file", str(file)) as server:
        answer, logprobs = server.ask_with_logprobs(PROMPT)
    assert answer.loaded == 0
    assert logprobs != pytest.approx(cold[1], abs=1e-3)


def test_a_server_with_two_ranks_loads_the_pages_of_a_server_with_one(
    model: Path, cluster: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = (*FLAGS, "--hicache-mem-layout", "page_head")
    with serve(model, cluster, *flags, tp_lcm_size=2) as server:
        first, first_logprobs = server.ask_with_logprobs(PROMPT)
    # By default, SGLang needs a NUMA node for each rank.
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "0|0")
    with serve(model, cluster, *flags, "--tp-size", "2", tp_lcm_size=2) as server:
        second, second_logprobs = server.ask_with_logprobs(PROMPT)
    assert [first, second] == [Answer(first.tokens, 0), Answer(first.tokens, LOADED)]
    assert second_logprobs == pytest.approx(first_logprobs, abs=1e-3)
