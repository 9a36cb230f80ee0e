"""A real `vllm serve` with a queue takes its hits from Quarry. `tools/test-python --model` runs this test."""

import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import quarry_store
from vllm_models import write_even_heads
from vllm_server import documented_transfer, serve
from weights import download

pytestmark = pytest.mark.timeout(3600)

USERS = 32
HIT_TOKENS = 1024
# Four layers of keys and values, each with 128 floats.
TOKEN_BYTES = 4 * 2 * 128 * 4


def test_32_users_get_their_hits_through_a_cpu_tier_of_four_prompts(tmp_path: Path) -> None:
    model = tmp_path / "model"
    write_even_heads(download(offline=True), model)
    prompts = [random.Random(user).choices(range(1000, 40000), k=HIT_TOKENS + 1) for user in range(USERS)]

    with quarry_store.up(data_nodes=1, memory="1GiB") as cluster, ThreadPoolExecutor(USERS) as users:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        transfer = documented_transfer(cluster.file, is_exact=False)
        transfer["kv_connector_extra_config"]["cpu_bytes_to_use"] = 4 * HIT_TOKENS * TOKEN_BYTES
        with serve(model, transfer) as server:
            cold = [server.ask(it) for it in prompts]
            server.reset()
            warm = list(users.map(server.ask, prompts))

    cached = sum(it.cached_tokens for it in warm)
    distance = max(a.distance(b) for a, b in zip(warm, cold, strict=True))
    print(f"{cached} of {USERS * HIT_TOKENS} tokens reused, {distance:.1e} apart")
    assert not any(it.cached_tokens for it in cold)
    assert cached >= 0.95 * USERS * HIT_TOKENS
    assert [it.text for it in warm] == [it.text for it in cold]
    assert distance < 1e-3
