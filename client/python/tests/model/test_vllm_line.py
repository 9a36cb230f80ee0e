"""Real servers run the connector's one line, with no setting. `tools/test-python --model` runs these tests."""

import os
import random
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest
import vllm

import quarry_store
from quarry_store import LocalCluster
from quarry_store._engines.releases import parse_release
from support import eventually, frozen, nodes
from test_vllm_server import ROUNDING, cluster
from vllm_models import write_even_heads, write_recurrent, write_sliding_window
from vllm_server import BLOCK_TOKENS, CONNECTOR_GUIDE, HOST, Answer, Server, documented_transfer, free_port, serve
from weights import download, write_twin

__all__ = ["cluster"]

pytestmark = [
    pytest.mark.timeout(3600),
    pytest.mark.skipif((parse_release(vllm.__version__) or (1,)) < (0, 36), reason="the connector needs vLLM 0.36"),
]

LINE = documented_transfer(Path(), CONNECTOR_GUIDE)
CHUNK_TOKENS = 128
# What the proxies for NIXL send to a prefill server.
PREFILL = {"do_remote_decode": True, "do_remote_prefill": False, "remote_engine_id": None, "remote_block_ids": None}


def prompt(seed: object, tokens: int = 600) -> list[int]:
    return random.Random(str(seed)).choices(range(1000, 40000), k=tokens)


def assert_like(warm: Answer, cold: Answer, *, cached_tokens: int) -> None:
    assert (cold.cached_tokens, warm.cached_tokens, warm.text) == (0, cached_tokens, cold.text)
    assert warm.distance(cold) < ROUNDING


def store(server: Server, tokens: list[int], **fields: object) -> Answer:
    """Waits until both heads of each chunk are stored."""
    before = server.counted("blocks_succeeded", 'kind="store"')
    answer = server.ask(tokens, **fields)
    values = 2 * ((len(tokens) + len(answer.log_probabilities) - 1) // CHUNK_TOKENS)
    eventually(lambda: server.counted("blocks_succeeded", 'kind="store"') - before == values)
    return answer


def hand_over(prefill: Server, decode: Server, tokens: list[int], **fields: object) -> Answer:
    """Makes the two requests of a proxy, without a pause."""
    promised = prefill.ask(tokens, max_tokens=1, kv_transfer_params=PREFILL).transfer
    return decode.ask(tokens, kv_transfer_params=promised, **fields)


def start(cluster: LocalCluster, model: Path, *flags: str, **options: Any) -> AbstractContextManager[Server]:
    return serve(model, LINE, *flags, environment={"QUARRY_CLUSTER": str(cluster.file)}, **options)


@contextmanager
def two_nodes(cluster: LocalCluster, model: Path, second_folder: Path) -> Iterator[Server]:
    """Each node has a `/dev/shm` of its own. The second one has `second_folder` at the model's path."""

    def host(folder: Path) -> list[str]:
        script = 'mount -t tmpfs shm /dev/shm && mount --bind "$1" "$2" && shift 2 && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, "sh", str(folder), str(model)]

    flags = f"--tensor-parallel-size 2 --nnodes 2 --master-addr {HOST} --master-port {free_port()} --node-rank".split()
    with (
        start(cluster, model, *flags, "1", "--headless", wrapper=host(second_folder)),
        start(cluster, model, *flags, "0", wrapper=host(model)) as server,
    ):
        yield server


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_even_heads(download(offline=True), folder := tmp_path_factory.mktemp("models") / "model")
    return folder


@pytest.fixture(scope="module")
def twin(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_twin(model, folder := tmp_path_factory.mktemp("twins") / "twin")
    return folder


@pytest.fixture(scope="module")
def one(cluster: LocalCluster, model: Path) -> Iterator[Server]:
    with start(cluster, model) as server:
        yield server


@pytest.fixture(scope="module")
def two(cluster: LocalCluster, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with two_nodes(cluster, model, shutil.copytree(model, tmp_path_factory.mktemp("copies") / "model")) as server:
        yield server


def test_two_ranks_on_two_nodes_and_a_single_rank_share_prompts(one: Server, two: Server) -> None:
    for number, (writer, reader) in enumerate([(one, two), (two, one)] * 3):
        cold = store(writer, prompt(number))
        assert_like(reader.ask(prompt(number)), cold, cached_tokens=512)


def test_a_hundred_handovers_compute_at_most_their_last_chunk(one: Server, two: Server) -> None:
    for number, (prefill, decode) in enumerate([(one, two), (two, one)] * 50):
        tokens = prompt(f"handover {number}", 256 + 7 * number)
        decoded = hand_over(prefill, decode, tokens, max_tokens=2)
        assert len(tokens) - decoded.cached_tokens <= CHUNK_TOKENS
        if number % 25 == 0:
            cold = decode.ask(tokens, max_tokens=2, cache_salt="cold")
            assert_like(decoded, cold, cached_tokens=decoded.cached_tokens)
    assert [it.counted("handovers", "complete") for it in (one, two)] == [50, 50]


def test_the_next_turn_reuses_the_generated_tokens_on_another_server(one: Server, two: Server) -> None:
    first_turn = prompt("conversation", 128)
    reply = store(one, first_turn, max_tokens=260, return_token_ids=True).tokens
    assert reply
    second_turn = first_turn + reply + prompt("question", 20)
    assert_like(two.ask(second_turn), two.ask(second_turn, cache_salt="cold"), cached_tokens=128 + 256)


def test_a_frozen_data_node_fails_no_request(cluster: LocalCluster, one: Server, two: Server) -> None:
    cold = [store(one, prompt(f"frozen {number}")) for number in range(2)]
    with frozen(nodes(cluster, "data")):
        assert_like(two.ask(prompt("frozen 0")), cold[0], cached_tokens=0)
        assert_like(hand_over(one, two, prompt("frozen 1")), cold[1], cached_tokens=0)


def test_a_killed_server_leaves_no_pool_and_starts_again(model: Path) -> None:
    before = set(os.listdir("/dev/shm"))
    with quarry_store.up(data_nodes=1) as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv", copies=1)
        # The end of each `with` kills the server's processes.
        with start(cluster, model) as server:
            cold = store(server, prompt("killed"))
        assert sum(Path("/dev/shm", it).stat().st_blocks * 512 for it in set(os.listdir("/dev/shm")) - before) < 1 << 20
        with start(cluster, model) as server:
            assert_like(server.ask(prompt("killed")), cold, cached_tokens=512)


def test_a_stale_folder_on_the_second_node_takes_no_foreign_kv(
    cluster: LocalCluster, model: Path, twin: Path, one: Server
) -> None:
    """The twin gives the same answers, but would fail with the original's KV."""
    with two_nodes(cluster, model, twin) as stale:
        for number, (writer, reader) in enumerate([(one, stale), (stale, one)]):
            cold = store(writer, prompt(f"stale {number}"))
            assert_like(reader.ask(prompt(f"stale {number}")), cold, cached_tokens=0)
        assert "files differ between the hosts of ranks 0 and 1" in stale.log.read_text()


def test_an_updated_server_takes_no_kv_of_its_old_weights(
    cluster: LocalCluster, model: Path, twin: Path, one: Server
) -> None:
    cold = store(one, prompt("update"))
    with start(cluster, model, "--worker-extension-cls", "vllm_trainer.Extension") as server:
        assert_like(server.ask(prompt("update")), cold, cached_tokens=512)
        server.request("POST", "/pause")
        server.request("POST", "/collective_rpc", {"method": "receive_weights", "args": [str(twin)]})
        server.request("POST", "/resume")
        assert_like(store(server, prompt("update")), cold, cached_tokens=0)
        server.reset()
        assert_like(server.ask(prompt("update")), cold, cached_tokens=512)


def assert_every_length_is_reused(server: Server, chunk_tokens: int) -> None:
    """The server hands each prompt over to itself, after it has emptied its own cache."""
    for length in (256, 257, 290, 383, 400):
        tokens = prompt(f"length {length}", length)
        cold = server.ask(tokens, kv_transfer_params=PREFILL)
        server.reset()
        warm = server.ask(tokens, kv_transfer_params=cold.transfer)
        assert length - warm.cached_tokens <= chunk_tokens
        assert_like(warm, cold, cached_tokens=warm.cached_tokens)


def test_a_sliding_window_is_reused(cluster: LocalCluster, model: Path, tmp_path: Path) -> None:
    write_sliding_window(model, folder := tmp_path / "model")
    with start(cluster, folder) as server:
        assert_every_length_is_reused(server, CHUNK_TOKENS)


def test_recurrent_state_is_reused_also_after_generated_tokens(cluster: LocalCluster, tmp_path: Path) -> None:
    write_recurrent(download(offline=True), folder := tmp_path / "model")
    with start(cluster, folder) as server:
        assert_every_length_is_reused(server, BLOCK_TOKENS)

        first_turn = prompt("conversation", 100)
        reply = server.ask(first_turn, max_tokens=100, return_token_ids=True, kv_transfer_params=PREFILL)
        assert reply.tokens
        assert reply.transfer
        second_turn = first_turn + reply.tokens + prompt("question", 20)
        cold = server.ask(second_turn, cache_salt="cold")
        server.reset()
        assert_like(server.ask(second_turn), cold, cached_tokens=192)


def test_a_pipeline_reuses_its_prompts(cluster: LocalCluster, model: Path) -> None:
    with start(cluster, model, "--pipeline-parallel-size", "2") as server:
        assert_every_length_is_reused(server, CHUNK_TOKENS)
        # The ranks of one host see the scheduler's files.
        assert server.log.read_text().count("hashed the files") == 1


def test_quarry_serves_beside_another_connector(
    cluster: LocalCluster, model: Path, one: Server, tmp_path: Path
) -> None:
    transfer = documented_transfer(cluster.file, "docs/use/engines/vllm-deployments.md")
    # NIXL needs a GPU. vLLM's example connector, which writes files, takes its place.
    other = transfer["kv_connector_extra_config"]["connectors"][0]
    other.update(kv_connector="ExampleConnector", kv_connector_extra_config={"shared_storage_path": str(tmp_path)})
    with serve(model, transfer, environment={"QUARRY_CLUSTER": str(cluster.file)}) as server:
        for number, (writer, reader) in enumerate([(one, server), (server, one)]):
            cold = store(writer, prompt(f"beside {number}"))
            assert_like(reader.ask(prompt(f"beside {number}")), cold, cached_tokens=512)
    assert list(tmp_path.rglob("*.safetensors"))
