"""Real `vllm serve` processes share a model's KV through the tier. `tools/test-python --model` runs these tests."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import quarry_store
from quarry_store import LocalCluster
from support import frozen, nodes
from vllm_models import write_even_heads, write_recurrent, write_sliding_window
from vllm_server import BLOCK_TOKENS, Answer, Server, documented_transfer, serve
from weights import MODEL, download

pytestmark = pytest.mark.timeout(3600)

# A cold run adds up the same products in another order.
ROUNDING = 1e-3


def prompt(goods: str, crates: int = 30) -> str:
    return " ".join(f"Crate {n} of {goods} weighs {n * 37 % 101} tons." for n in range(crates)) + " Crate 7 weighs"


def assert_reused(warm: Answer, cold: Answer) -> None:
    """vLLM always computes the last token, and reuses only whole blocks."""
    print(f"{warm.cached_tokens} of {warm.prompt_tokens} tokens reused, {warm.distance(cold):.1e} apart: {warm.text!r}")
    assert cold.cached_tokens == 0
    assert warm.cached_tokens == (warm.prompt_tokens - 1) // BLOCK_TOKENS * BLOCK_TOKENS
    assert warm.text == cold.text
    assert warm.distance(cold) < ROUNDING


def store(server: Server, text: str | list[int]) -> Answer:
    """A reset waits until the prompt is stored."""
    answer = server.ask(text)
    server.reset()
    return answer


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with quarry_store.up(data_nodes=1, memory="2GiB") as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        yield cluster


@pytest.fixture(scope="module")
def model() -> Path:
    return download(offline=True)


@pytest.fixture(scope="module")
def first(cluster: LocalCluster, model: Path) -> Iterator[Server]:
    with serve(model, documented_transfer(cluster.file)) as server:
        yield server


@pytest.fixture(scope="module")
def second(cluster: LocalCluster, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """Differs from the first only in what does not matter."""
    flags = ["--kv-cache-memory-bytes", "100M", "--max-model-len", "1024", "--served-model-name", "alias"]
    # It finds the model by its name, in a cache at another path.
    cache = tmp_path_factory.mktemp("hub")
    (cache / model.parents[1].name).symlink_to(model.parents[1])
    transfer, variables = documented_transfer(cluster.file), {"HF_HUB_CACHE": str(cache)}
    with serve(MODEL, transfer, *flags, "--disable-log-stats", environment=variables) as server:
        yield server


def test_a_second_server_reuses_the_first_ones_prompt(first: Server, second: Server) -> None:
    cold = store(first, prompt("stone"))
    assert_reused(second.ask(prompt("stone")), cold)


def test_one_server_prefills_and_another_decodes(first: Server, second: Server) -> None:
    first.ask(prompt("slate"), max_tokens=1)
    first.reset()
    decoded = second.ask(prompt("slate"))
    assert_reused(decoded, second.ask(prompt("slate"), cache_salt="cold"))


def test_a_decoder_that_does_not_wait_for_the_stores_gives_the_same_answer(first: Server, second: Server) -> None:
    first.ask(prompt("chalk"), max_tokens=1)
    decoded, cold = second.ask(prompt("chalk")), second.ask(prompt("chalk"), cache_salt="cold")
    print(f"{decoded.cached_tokens} of {decoded.prompt_tokens} tokens had arrived")
    assert decoded.text == cold.text
    assert decoded.distance(cold) < ROUNDING


def test_a_server_with_other_rope_settings_takes_no_foreign_kv(
    cluster: LocalCluster, model: Path, first: Server
) -> None:
    plain = store(first, prompt("marble"))
    yarn = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 2048, "rope_theta": 100000}
    with serve(model, documented_transfer(cluster.file), "--hf-overrides", json.dumps({"rope_parameters": yarn})) as it:
        cold = store(it, prompt("marble"))
        assert_reused(it.ask(prompt("marble")), cold)
    assert cold.distance(plain) > ROUNDING


def test_quarry_serves_beside_another_connector(
    cluster: LocalCluster, model: Path, first: Server, tmp_path: Path
) -> None:
    other = {"kv_connector": "ExampleConnector", "kv_connector_extra_config": {"shared_storage_path": str(tmp_path)}}
    connectors = [other | {"kv_role": "kv_both"}, documented_transfer(cluster.file)]
    transfer = {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"connectors": connectors},
    }
    with serve(model, transfer) as server:
        cold = store(first, prompt("basalt"))
        assert_reused(server.ask(prompt("basalt")), cold)
        cold = store(server, prompt("flint"))
        assert_reused(first.ask(prompt("flint")), cold)
    assert list(tmp_path.rglob("*.safetensors"))


def test_a_sliding_window_is_reused(cluster: LocalCluster, model: Path, tmp_path: Path) -> None:
    write_sliding_window(model, folder := tmp_path / "model")
    assert_every_length_is_reused(cluster, folder)


def test_recurrent_state_is_reused(cluster: LocalCluster, model: Path, tmp_path: Path) -> None:
    write_recurrent(model, folder := tmp_path / "model")
    assert_every_length_is_reused(cluster, folder)


def assert_every_length_is_reused(cluster: LocalCluster, model: Path) -> None:
    prompts = [prompt(f"lot {crates}", crates) for crates in range(12, 20)]
    with (
        serve(model, documented_transfer(cluster.file)) as first,
        serve(model, documented_transfer(cluster.file)) as it,
    ):
        for text in prompts:
            cold = store(first, text)
            assert_reused(it.ask(text), cold)
        assert 'blocks_per_chunk" to 1' not in it.log.read_text()


def test_chunks_that_lose_recurrent_state_cause_a_warning(cluster: LocalCluster, model: Path, tmp_path: Path) -> None:
    write_recurrent(model, folder := tmp_path / "model")
    transfer = documented_transfer(cluster.file)
    transfer["kv_connector_extra_config"]["blocks_per_chunk"] = 4
    with serve(folder, transfer) as server:
        assert 'Set "blocks_per_chunk" to 1' in server.log.read_text()
        hits = []
        for blocks in range(4, 12):
            tokens = list(range(1000 * blocks, 1000 * blocks + blocks * BLOCK_TOKENS + 5))
            store(server, tokens)
            if server.ask(tokens).cached_tokens:
                hits.append(blocks)
    assert hits == [4, 8]


def test_two_ranks_and_one_share_the_canonical_layout(cluster: LocalCluster, model: Path, tmp_path: Path) -> None:
    write_even_heads(model, folder := tmp_path / "model")
    transfer = documented_transfer(cluster.file)
    transfer["kv_connector_extra_config"]["canonical_layout"] = True
    with serve(folder, transfer, "--tensor-parallel-size", "2") as two, serve(folder, transfer) as one:
        for writer, reader, goods in [(two, one, "gravel"), (one, two, "quartz")]:
            cold = store(writer, prompt(goods))
            assert_reused(reader.ask(prompt(goods)), cold)


def test_a_server_answers_while_the_cluster_is_frozen(cluster: LocalCluster, first: Server, second: Server) -> None:
    cold = store(first, prompt("clay"))
    with frozen(nodes(cluster)):
        assert second.ask(prompt("clay")).cached_tokens == 0
        assert second.ask(prompt("clay")).text == cold.text
