"""Publishing and reading versions of weights. `model/test_live_servers.py` runs the real servers."""

import asyncio
import json
import os
import pickle
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

import limited
import quarry_store
from quarry_store import (
    Client,
    ConflictError,
    DeadlineError,
    InvalidArgumentError,
    LocalCluster,
    NoSpaceError,
    RefusedError,
    Slice,
    UnavailableError,
    VersionNotFoundError,
    Weights,
)
from quarry_store._cluster.local import find_command
from quarry_store._weights.live.source import Source
from ranks import Failure, Group
from states import long_form
from support import MIB, eventually, frozen, nodes


def state(seed: int) -> dict[str, torch.Tensor]:
    torch.manual_seed(seed)
    layers = {f"layers.{it}.w": torch.randn(300, 257) for it in range(3)}
    odd = {"scalar": torch.tensor(seed), "empty": torch.empty(0, 4), "conv": torch.randn(3, 2, 5, 5).bfloat16()}
    return layers | odd | {"transposed": torch.randn(40, 8).T}


def read(version: quarry_store.HeldVersion) -> dict[str, torch.Tensor]:
    tensors = {name: torch.empty(it.shape, dtype=it.dtype) for name, it in version.tensors.items()}
    version.read_into(tensors)
    return tensors


def assert_equal(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def stored_steps(client: Client, namespace: str) -> list[int]:
    folders = {key.split("@")[1].split("/")[0] for key in client.namespace(namespace).list()}
    return sorted(int(folder.split("-")[0]) for folder in folders)


def quarry(cluster: LocalCluster, *arguments: object) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "QUARRY_CLUSTER": str(cluster.file)}
    command = [find_command(), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment)


@pytest.fixture
def ranks() -> Iterator[Group]:
    with Group(2) as group:
        yield group


def test_ctrl_c_ends_the_wait_of_an_engine_that_defers_it(cluster: LocalCluster, models: str) -> None:
    def defer(*_: object) -> None:
        pass

    source, before = Source(f"quarry://{models}/policy", str(cluster.file)), signal.signal(signal.SIGINT, defer)
    try:
        threading.Timer(1, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            source.hold_current(None, 30)
        assert signal.getsignal(signal.SIGINT) is defer
    finally:
        signal.signal(signal.SIGINT, before)


def test_asyncio_follows_a_trainer(cluster: LocalCluster, models: str, policy: Weights) -> None:
    async def follow() -> None:
        async with await quarry_store.connect_async(cluster.file, timeout=60) as client:
            own = await client.weights(models, "policy")
            waiting = asyncio.create_task(own.wait())
            first = await asyncio.to_thread(policy.publish, state(1), step=1)
            target = {"layers.0.w": torch.empty(300, 257, dtype=torch.float64)}
            with await waiting as version, await own.report("follower") as reporter:
                await version.read_into(target)
                reporter.set(version)
                await own.wait_until_served(servers=1)
                assert [(it.name, it.version) for it in await own.servers()] == [("follower", first.id)]
            assert torch.equal(target["layers.0.w"], state(1)["layers.0.w"].double())
            second = await asyncio.to_thread(policy.publish, state(2), step=2)
            with await own.open(second) as version:
                await version.read_into(target)
            assert torch.equal(target["layers.0.w"], state(2)["layers.0.w"].double())
            await own.activate(first)
            assert await own.versions() == [second, first]

    asyncio.run(follow())


@pytest.mark.parametrize("settings", [{"memory": True, "quota_bytes": 64 * MIB}, {"durable": True}])
def test_a_version_is_read_back_whole_or_in_slices(client: Client, settings: dict) -> None:
    policy = client.weights(client.create_namespace(limited.fresh_name(), **settings).name, "org/policy")
    published = policy.publish(state(1), step=7)
    assert policy.versions() == [published]
    with pickle.loads(pickle.dumps(policy)).wait() as version:
        assert (version.id, version.step) == (published.id, 7)
        assert_equal(read(version), state(1))
        columns, strided = torch.empty(300, 57, dtype=torch.float64), torch.empty(257, 100).T
        parts = [Slice(columns, (0, 200), (300, 257)), Slice(strided, (150, 0), (300, 257))]
        version.read_into({"layers.1.w": parts})
    assert torch.equal(columns, state(1)["layers.1.w"][:, 200:].double())
    assert torch.equal(strided, state(1)["layers.1.w"][150:250])


def test_a_cast_spares_quantized_weights_and_their_scales(policy: Weights) -> None:
    types = {"up.weight": torch.float8_e4m3fn, "up.weight_scale": torch.float32, "upscale.weight": torch.float32}
    policy.publish({name: torch.ones(4).to(dtype) for name, dtype in types.items()}, step=0, dtype=torch.bfloat16)
    with policy.wait() as version:
        assert {name: it.dtype for name, it in version.tensors.items()} == types | {"upscale.weight": torch.bfloat16}


def test_mistakes_are_refused_with_their_cause(client: Client, policy: Weights, models: str) -> None:
    with pytest.raises(InvalidArgumentError, match="is a cache, which would evict"):
        client.weights(client.create_namespace(limited.fresh_name()).name, "policy")
    with pytest.raises(InvalidArgumentError, match="the quota must be set"):
        client.create_namespace(limited.fresh_name(), memory=True)
    with pytest.raises(InvalidArgumentError, match="the quota must be set"):
        client.set_namespace(models, quota_bytes=None)
    with pytest.raises(InvalidArgumentError, match="only 8 of the 16 elements"):
        policy.publish({"w": Slice(torch.zeros(2, 4), (0, 0), (4, 4))}, step=0)
    with pytest.raises(DeadlineError, match="got no version"):
        policy.wait(timeout=0.1)

    policy.publish({"w": torch.ones(4, 4)}, step=0)
    untouched = torch.zeros(4, 4)
    with policy.wait() as version:
        for other, cause in ({"v": torch.zeros(4)}, "no tensor 'v'"), ({"w": torch.zeros(2, 8)}, r"\[4, 4\], not"):
            with pytest.raises(InvalidArgumentError, match=cause):
                version.read_into({"w": untouched} | other)
    assert not untouched.any()


def test_only_the_last_two_versions_and_the_held_ones_stay(client: Client, policy: Weights, models: str) -> None:
    first = policy.publish(state(0), step=0)
    with policy.wait() as held:
        for step in range(1, 5):
            policy.publish(state(step), step=step)
        assert stored_steps(client, models) == [0, 3, 4]
        assert_equal(read(held), state(0))
        with pytest.raises(VersionNotFoundError):
            policy.activate(first)
    # Without collection, these would fill the quota.
    for step in range(5, 45):
        policy.publish(state(step), step=step)
    assert stored_steps(client, models) == [43, 44]


def test_a_publish_beyond_the_quota_leaves_nothing_behind(client: Client, policy: Weights, models: str) -> None:
    kept = policy.publish(state(0), step=0)
    needed_mib = client.namespace(models).copies * (8 * 64 + 32)
    with pytest.raises(NoSpaceError, match=f"no space in .*quota.* A quota of {needed_mib} MiB suffices"):
        policy.publish({"w": torch.zeros(4096, 4096)}, step=1, force=True)
    assert policy.versions() == [kept]
    policy.publish(state(2), step=2)
    eventually(lambda: policy.publish(state(2), step=2) and stored_steps(client, models) == [2, 2])


def test_a_publish_that_lacks_memory_within_its_quota_is_not_told_to_raise_the_quota() -> None:
    with quarry_store.up(memory=32 * MIB) as small, small.connect(timeout=60) as client:
        models = client.create_namespace(limited.fresh_name(), memory=True, quota_bytes=1024 * MIB).name
        with pytest.raises(NoSpaceError, match="memory of data nodes") as caught:
            client.weights(models, "policy").publish({"w": torch.zeros(4096, 4096)}, step=1)
    assert "quota" not in str(caught.value)


def test_a_restarted_trainer_fences_the_old_one_and_goes_back_only_if_it_asks(
    cluster: LocalCluster, client: Client, policy: Weights, models: str
) -> None:
    policy.publish(state(5), step=5)
    with cluster.connect(timeout=60) as other:
        restarted = other.weights(models, "policy")
        with pytest.raises(ConflictError, match="rewind"):
            restarted.publish(state(0), step=0)
        current = policy.publish(state(6), step=6)
        rewound = restarted.publish(state(0), step=0, rewind=True)
    for handle in policy, client.weights(models, "policy"):
        with pytest.raises(ConflictError, match="another trainer"):
            handle.publish(state(7), step=7)
    assert policy.versions() == [current, rewound]
    client.clear_namespace(models)
    assert policy.versions() == []


@pytest.mark.skipif(limited.IS_ON, reason="it makes its own credentials")
def test_a_reader_holds_and_reports_but_changes_nothing(
    cluster: LocalCluster, policy: Weights, models: str, tmp_path: Path
) -> None:
    options = ["--root", cluster.file.with_name("root.key"), "--name=servers", "--role=reader", "--namespace", models]
    quarry(cluster, "keys", "client", *options, "--out", tmp_path / "reader.pem").check_returncode()
    versions = [policy.publish(state(step), step=step) for step in range(2)]
    with cluster.connect(credentials=tmp_path / "reader.pem") as reader:
        followed = reader.weights(models, "policy")
        with followed.wait() as version, followed.report("server-1") as reporter:
            assert_equal(read(version), state(1))
            with pytest.raises(DeadlineError, match=r'only 0 of 1 servers .*: "server-1" serves no version'):
                policy.wait_until_served(servers=1, timeout=0.1)
            reporter.set(version)
            policy.wait_until_served(servers=1)
        for change in lambda: followed.publish(state(2), step=2), lambda: followed.activate(versions[0]):
            with pytest.raises(RefusedError):
                change()
    assert policy.versions() == versions
    eventually(lambda: not policy.servers(), 5)


def test_the_command_imports_lists_activates_and_removes(
    cluster: LocalCluster, client: Client, policy: Weights, models: str, tmp_path: Path
) -> None:
    tensors = {name: it.contiguous() for name, it in state(1).items()}
    shards = [tmp_path / f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]
    for number, names in enumerate([list(tensors)[:2], list(tensors)[2:]]):
        save_file({name: tensors[name] for name in names}, shards[number], {"format": "pt"})
    url = f"quarry://{models}/policy"
    assert quarry(cluster, "weights", "ls", url).returncode == 3
    for step in range(2):
        quarry(cluster, "weights", "import", tmp_path, url, f"--step={step}").check_returncode()
    assert quarry(cluster, "weights", "import", tmp_path, url, "--step=0").returncode == 4
    quarry(cluster, "weights", "activate", url, "0").check_returncode()
    with policy.wait() as version:
        assert_equal(read(version), tensors)
    [listed] = json.loads(quarry(cluster, "weights", "ls", f"quarry://{models}", "--output=json").stdout)
    assert [(it["step"], it["state"]) for it in listed["versions"]] == [(0, "current"), (1, "kept")]

    shards[1].write_bytes(shards[1].read_bytes()[:-1])
    assert "cut short" in quarry(cluster, "weights", "import", tmp_path, url).stderr

    # A repeat, even from other files, neither replaces the trained version nor fences the trainer.
    save_file(tensors, tmp_path / "model.safetensors")
    versions = [policy.publish(state(step), step=step) for step in (2, 3, 4)]
    quarry(cluster, "weights", "import", tmp_path, url).check_returncode()
    assert policy.versions()[-1] == versions[-1]
    policy.publish(state(5), step=5)
    quarry(cluster, "weights", "rm", url).check_returncode()
    assert policy.versions() == stored_steps(client, models) == []


def publish_halves(policy: Weights, step: int, dying_rank: int | None) -> None:
    from quarry_store._core.ranks import Ranks

    rank, on_each = torch.distributed.get_rank(), Ranks.on_each

    def die_after_the_write(self: Ranks, work: object) -> list:
        # Only the write returns an empty tuple.
        results = on_each(self, work)
        if results == [(), ()] and rank == dying_rank:
            os.kill(os.getpid(), signal.SIGKILL)
        return results

    Ranks.on_each = die_after_the_write
    policy.publish({"w": Slice(torch.full((64, 64), step), (64 * rank, 0), (128, 64))}, step=step)


def test_a_trainer_that_dies_before_its_commit_publishes_nothing_and_its_successor_cleans_up(
    ranks: Group, client: Client, policy: Weights, models: str
) -> None:
    ranks.run(publish_halves, policy, 1, None)
    ranks.start(publish_halves, policy, 2, 0)
    assert all(isinstance(outcome, Failure) for outcome in ranks.outcomes())
    assert stored_steps(client, models) == [1, 2]
    with policy.wait() as version:
        assert_equal(read(version), {"w": torch.full((128, 64), 1)})
    policy.publish(state(3), step=3, force=True)
    assert stored_steps(client, models) == [1, 3]


@long_form
def test_a_publish_moves_past_a_hung_node_and_is_unavailable_if_too_few_answer() -> None:
    with quarry_store.up(data_nodes=3) as cluster, cluster.connect() as client:
        client.create_namespace("models", memory=True, quota_bytes=128 * MIB)
        policy, data_nodes = client.weights("models", "policy"), nodes(cluster, "data")
        policy.publish(state(0), step=0)
        with frozen(data_nodes[:1]):
            policy.publish(state(1), step=1)
            with policy.wait() as version:
                assert_equal(read(version), state(1))
            with frozen(data_nodes[1:2]), pytest.raises(UnavailableError):
                policy.publish(state(2), step=2)
        assert policy.publish(state(2), step=2).step == 2
