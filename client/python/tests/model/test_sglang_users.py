"""SGLang serves 32 users at once, whose prompts are four times its host pool. The models are small and random."""

import json
import random
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, GptOssConfig, LlamaConfig

import quarry_store
from server import Answer, Server, serve

pytestmark = pytest.mark.timeout(3600)

USERS = 32
# SGLang always computes a prompt's last token, so a prompt has one more than this.
STORED = 512
SHAPE = {
    "vocab_size": 256,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 64,
    # With the default of 0.02, the answer would hardly depend on the prompt.
    "initializer_range": 0.2,
}
FLAGS = "--skip-tokenizer-init --max-total-tokens 2048 --hicache-ratio 2 --hicache-storage-prefetch-policy timeout"
MODELS = {
    "two_ranks": (LlamaConfig(**SHAPE), "--tp-size 2"),
    "window": (
        GptOssConfig(**SHAPE, num_local_experts=2, num_experts_per_tok=2, sliding_window=128),
        "--attention-backend intel_amx --swa-full-tokens-ratio 0.75",
    ),
}


@pytest.fixture(scope="module", params=MODELS)
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    config, flags = MODELS[request.param]
    model: Path = tmp_path_factory.mktemp(request.param)
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(model)

    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster, pytest.MonkeyPatch.context() as patch:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        # By default, SGLang needs a NUMA node for each rank.
        if "--tp-size" in flags:
            patch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "0|0")
        # The guide's timeout is the speed of a GPU.
        with serve(model, cluster.file, *FLAGS.split(), *flags.split(), prefetch_timeout_per_ki_token=20) as server:
            yield server


def prompt(seed: object) -> list[int]:
    return list(random.Random(str(seed)).randbytes(STORED + 1))


def generate(server: Server, tokens: Sequence[int], length: int = 4) -> Answer:
    sampling = {"temperature": 0, "max_new_tokens": length, "ignore_eos": True}
    reply = json.loads(server.post("/generate", input_ids=tokens, sampling_params=sampling))
    return Answer(reply["output_ids"], (reply["meta_info"].get("cached_tokens_details") or {}).get("storage", 0))


def test_32_users_get_their_prompts_from_quarry_and_the_answers_of_a_cold_run(server: Server) -> None:
    def ask_all() -> list[Answer]:
        with ThreadPoolExecutor(USERS) as users:
            answers = list(users.map(lambda user: generate(server, prompt(user)), range(USERS)))
        server.flush()
        return answers

    cold = ask_all()
    assert not any(answer.loaded for answer in cold)
    assert len({tuple(answer.tokens) for answer in cold}) == USERS

    warm = ask_all()
    loaded = sum(answer.loaded for answer in warm)
    print(f"{loaded} of {USERS * STORED} tokens from Quarry")
    assert loaded >= 0.95 * USERS * STORED
    assert [answer.tokens for answer in warm] == [answer.tokens for answer in cold]
    assert "Quarry cannot follow" not in server.log.read_text()


def test_a_prompt_in_use_is_stored_again_after_quarry_has_lost_it(server: Server) -> None:
    tokens = prompt("conversation")
    cold = generate(server, tokens)
    server.flush()
    assert generate(server, tokens) == Answer(cold.tokens, STORED)

    server.post("/hicache/storage-backend/clear")
    # The answer takes more steps than the interval between two stores of a page.
    assert generate(server, tokens, length=70).loaded == 0
    server.flush()
    assert generate(server, tokens) == Answer(cold.tokens, STORED)
