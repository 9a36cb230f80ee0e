"""Real vLLM servers, with CUDA graphs on a GPU. `tools/test-gpu` runs these tests.

Rounding depends on how many tokens a step computes, so a hit is only close to a cold answer. It is exactly equal to a
hit in the device's own cache of the server that has computed the KV.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import pytest
import torch

import quarry_store
from quarry_store import Weights
from random_qwen import TINY
from support import MIB, eventually
from vllm_on_device import CHUNK_TOKENS, CONNECTOR, DeviceServer, loader_flags
from vllm_server import Answer

pytestmark = pytest.mark.timeout(1200)

# Several steps of bfloat16 at the size of these logits.
ROUNDING = 0.1
FILES_SEED, OTHER_SEED = 1, 2


@dataclass
class Rig:
    servers: dict[str, DeviceServer]
    policy: Weights

    def ready(self, name: str) -> DeviceServer:
        self.servers[name].wait_until_ready()
        return self.servers[name]


@pytest.fixture(scope="module")
def rig(request: pytest.FixtureRequest, device: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    """Starts the servers of all selected tests at once. A test waits only for those that it needs."""
    files, config = tmp_path_factory.mktemp("files"), tmp_path_factory.mktemp("config")
    TINY.write(files, TINY.weights(FILES_SEED, "cpu"))
    TINY.write_config(config)
    with ExitStack() as cleanup:
        cluster = cleanup.enter_context(quarry_store.up(memory="1GiB"))
        client = cleanup.enter_context(cluster.connect(timeout=60))
        client.create_namespace("kv", copies=1)
        client.create_namespace("models", memory=True, quota_bytes=256 * MIB)
        policy = client.weights("models", "policy")
        policy.publish(TINY.weights(OTHER_SEED, device), step=0)

        environment = {"QUARRY_CLUSTER": str(cluster.file), "QUARRY_LOCAL_PATH": "auto", "VLLM_PLUGINS": "quarry"}
        options = {"device": device, "kv_bytes": 256 * MIB, "prompt_tokens_max": 1920, "environment": environment}
        commands = {
            "writer": [files, *CONNECTOR],
            "reader": [files, *CONNECTOR],
            "stock": [files],
            "follower": [config, *loader_flags("quarry://models/policy")],
        }
        needed = commands.keys() & {name for test in request.session.items for name in test.fixturenames}
        servers = {name: DeviceServer(cleanup, f"test-{name}", *commands[name], **options) for name in needed}
        yield Rig(servers, policy)


@pytest.fixture
def writer(rig: Rig) -> DeviceServer:
    return rig.ready("writer")


@pytest.fixture
def reader(rig: Rig) -> Iterator[DeviceServer]:
    """It computes only the ends of prompts. So it never learns that computing this model is faster than a load."""
    yield (server := rig.ready("reader"))
    # Pytest shows this only after a failure.
    print(server.log_end())


@pytest.fixture
def stock(rig: Rig) -> DeviceServer:
    return rig.ready("stock")


@pytest.fixture
def follower(rig: Rig) -> DeviceServer:
    return rig.ready("follower")


def ask(server: DeviceServer, prompt: list[int], **fields: object) -> Answer:
    return server.ask(prompt, return_token_ids=True, **fields)


def store(writer: DeviceServer, prompt: list[int]) -> Answer:
    """Returns the cold answer, once Quarry has all whole chunks of the prompt."""
    due = writer.stored_bytes() + len(prompt) // CHUNK_TOKENS * CHUNK_TOKENS * TINY.kv_bytes_per_token
    cold = ask(writer, prompt)
    eventually(lambda: writer.stored_bytes() >= due, writer.timeout)
    return cold


def assert_close(found: Answer, cold: Answer) -> None:
    """Rounding may decide a tie between two tokens, after which the answers have nothing in common."""
    for index, token in enumerate(cold.tokens):
        assert found.log_probabilities[index] == pytest.approx(cold.log_probabilities[index], abs=ROUNDING)
        if found.tokens[index] != token:
            break


def assert_same(found: Answer, expected: Answer) -> None:
    assert found.cached_tokens == expected.cached_tokens
    assert (found.tokens, found.log_probabilities) == (expected.tokens, expected.log_probabilities)


@pytest.mark.parametrize("chunks", [1, 4, 14])
def test_a_hit_answers_as_the_cold_start_did(writer: DeviceServer, reader: DeviceServer, chunks: int) -> None:
    prompt = TINY.prompt(chunks, chunks * CHUNK_TOKENS + 5)
    cold, hit = store(writer, prompt), ask(reader, prompt)
    assert (cold.cached_tokens, hit.cached_tokens) == (0, chunks * CHUNK_TOKENS)
    assert_close(hit, cold)
    assert_same(hit, ask(writer, prompt))


def test_a_hit_may_begin_inside_a_chunk(writer: DeviceServer, reader: DeviceServer) -> None:
    prompt = TINY.prompt("begins inside", 3 * CHUNK_TOKENS + 5)
    for server in (writer, reader):
        ask(server, prompt[: CHUNK_TOKENS // 2 + 1])
    cold, hit = store(writer, prompt), ask(reader, prompt)
    assert (cold.cached_tokens, hit.cached_tokens) == (CHUNK_TOKENS // 2, 3 * CHUNK_TOKENS)
    assert_close(hit, cold)
    assert_same(hit, ask(writer, prompt))


def test_a_prefix_that_ends_inside_a_chunk_loads_the_chunks_before(writer: DeviceServer, reader: DeviceServer) -> None:
    stored = TINY.prompt("ends inside", 3 * CHUNK_TOKENS + 5)
    store(writer, stored)
    prompt = stored[: 2 * CHUNK_TOKENS + 70] + TINY.prompt("another end", 20)
    hit = ask(reader, prompt)
    assert hit.cached_tokens == 2 * CHUNK_TOKENS
    assert_close(hit, ask(writer, prompt))
    loaded = stored[: 2 * CHUNK_TOKENS + 5]
    assert_same(ask(reader, loaded), ask(writer, loaded))


def test_a_hit_may_cover_the_whole_prompt(writer: DeviceServer, reader: DeviceServer) -> None:
    # vLLM computes the last token again, into a block that it has loaded.
    prompt = TINY.prompt("whole", 3 * CHUNK_TOKENS)
    cold, hit = store(writer, prompt), ask(reader, prompt)
    assert hit.cached_tokens >= len(prompt) - 1
    assert_close(hit, cold)
    before_last = prompt[: len(prompt) - CHUNK_TOKENS // 2 + 1]
    assert_same(ask(reader, before_last), ask(writer, before_last))


def test_hits_at_the_same_time_get_their_own_kv(writer: DeviceServer, reader: DeviceServer) -> None:
    prompts = [TINY.prompt(("together", chunks), chunks * CHUNK_TOKENS + 5) for chunks in range(1, 9)]
    colds = [store(writer, it) for it in prompts]
    with ThreadPoolExecutor(len(prompts)) as threads:
        hits = list(threads.map(lambda it: ask(reader, it), prompts))
    for prompt, cold, hit in zip(prompts, colds, hits, strict=True):
        assert hit.cached_tokens == len(prompt) - 5
        assert_close(hit, cold)
        # The reader's device now has the loaded blocks, and computes this request alone.
        assert_same(ask(reader, prompt), ask(writer, prompt))


def test_a_follower_answers_as_a_cold_start_from_each_version(
    rig: Rig, stock: DeviceServer, follower: DeviceServer, device: str
) -> None:
    prompt = TINY.prompt("follower", 300)
    cold = {FILES_SEED: ask(stock, prompt), OTHER_SEED: ask(follower, prompt)}
    assert cold[FILES_SEED].tokens != cold[OTHER_SEED].tokens
    # The generators of the devices differ, and the files came from that of the CPU.
    weights = {FILES_SEED: TINY.weights(FILES_SEED, "cpu"), OTHER_SEED: TINY.weights(OTHER_SEED, device)}

    for step, seed in enumerate([FILES_SEED, OTHER_SEED] * 2, 1):
        masters = {name: it.to(device).float() for name, it in weights[seed].items()}
        # The last two versions keep the trainer's type, so the server casts them.
        rig.policy.publish(masters, step=step, dtype=torch.bfloat16 if step <= 2 else None)
        try:
            rig.policy.wait_until_served(servers=1, timeout=follower.timeout)
        except quarry_store.DeadlineError:
            pytest.fail(f"the server does not follow: {rig.policy.servers()}\n{follower.log_end()}")
        assert_same(ask(follower, prompt), cold[seed])


def test_the_servers_run_cuda_graphs(reader: DeviceServer, follower: DeviceServer, device: str) -> None:
    if device == "cpu":
        pytest.skip("the CPU has no graphs")
    for server in (reader, follower):
        assert "Graph capturing finished" in server.read_log()
