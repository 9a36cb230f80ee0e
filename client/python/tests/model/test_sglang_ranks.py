"""SGLang servers with two ranks are updated to weights that differ only in one rank's part of a small, random model."""

import json
import random
from pathlib import Path

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

import quarry_store
from server import Answer, Server, serve

pytestmark = pytest.mark.timeout(3600)

LOADED = 512
PROMPT = list(random.Random(0).randbytes(LOADED + 1))
CONFIG = LlamaConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=64,
    num_hidden_layers=2,
    num_attention_heads=2,
    head_dim=64,
    initializer_range=0.2,
)


def write_model(folder: Path, factor: float) -> Path:
    """Scales a row of the first layer that only rank 0 has."""
    torch.manual_seed(0)
    model = LlamaForCausalLM(CONFIG).requires_grad_(False)
    model.model.layers[0].mlp.up_proj.weight[0] *= factor
    model.save_pretrained(folder)
    return folder


def update_and_ask(server: Server, model: Path) -> Answer:
    server.post("/update_weights_from_disk", model_path=str(model))
    sampling = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}
    reply = json.loads(server.post("/generate", input_ids=PROMPT, sampling_params=sampling))
    server.flush()
    return Answer(reply["output_ids"], (reply["meta_info"].get("cached_tokens_details") or {}).get("storage", 0))


@pytest.mark.parametrize("flag", ["--tp-size", "--pp-size"])
def test_the_keys_of_each_rank_follow_the_weights_of_all(
    flag: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base, first, second = (write_model(tmp_path / str(factor), factor) for factor in (1, 50, -50))
    # By default, SGLang needs a NUMA node for each rank.
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "0|0")
    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        with serve(base, cluster.file, "--skip-tokenizer-init", flag, "2") as server:
            cold = [update_and_ask(server, model) for model in (first, second)]
            assert [answer.loaded for answer in cold] == [0, 0]
            assert cold[0].tokens != cold[1].tokens
            # Rank 1 has equal tensors both times. By those alone, it would load its pages of the first model.
            assert update_and_ask(server, second) == Answer(cold[1].tokens, LOADED)
            assert update_and_ask(server, first) == Answer(cold[0].tokens, LOADED)
            assert "shares no blocks" not in server.log.read_text()
