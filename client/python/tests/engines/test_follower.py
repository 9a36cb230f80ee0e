"""The follower and the stage of the engines' plug-ins, on a real cluster in which nodes are killed."""

import asyncio
import os
import re
import signal
import subprocess
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import save_file

import quarry_store
from quarry_store import HeldVersion, LocalCluster, LostError, TensorInfo, Version, Weights
from quarry_store._weights.live.fetch import Progress
from quarry_store._weights.live.fit import check_fit, check_scales
from quarry_store._weights.live.follower import Follower
from quarry_store._weights.live.source import Source
from quarry_store._weights.live.stage import Needs, Stage
from quarry_store._weights.live.tied_head import without_head
from support import MIB, eventually, frozen, nodes

ROWS = 512
UNLOADABLE = 13


def state(step: int) -> dict[str, torch.Tensor]:
    return {f"layers.{layer}.w": torch.full((ROWS, 256), step) for layer in range(4)}


class TwoRanks:
    """An engine whose answer is the set of all numbers in its weights."""

    def __init__(self, source: Source) -> None:
        def half(rank: int) -> Needs:
            return lambda tensors: {name: [((rank * ROWS // 2, (rank + 1) * ROWS // 2), (0, 256))] for name in tensors}

        self.stages = [Stage(source, half(rank), reuses_memory=True) for rank in range(2)]
        self.answers: list[set[int]] = []
        self.numbers: set[int] = set()
        self.during_pause = contextmanager(lambda: iter([None]))
        self.unloadable: set[str] = set()
        self.tried: list[str] = []
        self.is_asleep = False

    async def stage(self, version: str) -> list[Progress]:
        return [stage.advance(version) for stage in self.stages]

    async def pause(self) -> bool:
        return not self.is_asleep

    async def apply(self, version: str) -> None:
        self.tried.append(version)
        with self.during_pause():
            for stage in self.stages:
                stage.take(version)
            self.numbers = {n for stage in self.stages for it in stage.slices.values() for n in it.unique().tolist()}
        assert self.numbers != {UNLOADABLE}, "these weights do not fit"
        assert version not in self.unloadable

    async def resume(self) -> None:
        if not self.is_asleep:
            self.answers.append(self.numbers)


@contextmanager
def serving(cluster: LocalCluster, namespace: str = "models", model: str = "policy") -> Iterator[TwoRanks]:
    source = Source(f"quarry://{namespace}/{model}", str(cluster.file))
    engine, loop = TwoRanks(source), asyncio.new_event_loop()
    follower = Follower(source, engine, None)
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(follower.start(model), loop).result(60)
        yield engine
        loop.call_soon_threadsafe(follower.stop)
    finally:
        loop.call_soon_threadsafe(loop.call_later, 0.1, loop.stop)
        thread.join()


def publish(policy: Weights, step: int) -> None:
    policy.publish(state(step), step=step)
    policy.wait_until_served(servers=1, timeout=60)


def test_a_server_has_one_whole_version_at_a_time_while_nodes_are_killed() -> None:
    with quarry_store.up(data_nodes=3) as cluster, cluster.connect(timeout=60) as client:
        values = client.create_namespace("models", memory=True, quota_bytes=128 * MIB)
        policy = client.weights("models", "policy")
        policy.publish(state(0), step=0)
        with serving(cluster) as engine, policy.wait() as held:
            # A pause that needed the cluster would not end.
            engine.during_pause, usual = lambda: frozen(nodes(cluster)), engine.during_pause
            publish(policy, 1)
            engine.during_pause = usual

            policy.publish(state(UNLOADABLE), step=2)
            eventually(lambda: [it for it in policy.servers() if it.version and "is refused" in it.error])

            # The first meta node usually leads the directory.
            for victim in nodes(cluster, "meta")[0], nodes(cluster, "data")[0]:
                os.kill(victim, signal.SIGKILL)
            for step in range(3, 6):
                publish(policy, step)
            assert engine.answers == [{0}, {1}, {1}, {1}, {3}, {4}, {5}]

            kept = state(-1)
            held.read_into(kept)
            torch.testing.assert_close(kept, state(0))
            eventually(lambda: all(len(it.resident) == 2 for it in values.stat_many(list(values.list())) if it))


def test_a_lost_version_leaves_the_server_alone_and_is_reported_to_the_trainer(own_cluster: LocalCluster) -> None:
    with own_cluster.connect(timeout=60) as client:
        values = client.create_namespace("models", memory=True, quota_bytes=128 * MIB)
        policy = client.weights("models", "policy")
        policy.publish(state(0), step=0)
        with serving(own_cluster) as engine:
            fetch, lost = engine.stage, threading.Event()

            async def fetch_after_the_loss(version: str) -> list[Progress]:
                await asyncio.to_thread(lost.wait)
                return await fetch(version)

            engine.stage = fetch_after_the_loss
            version = policy.publish(state(1), step=1)
            values.delete(next(iter(values.list(f".weights/policy@{version.id}"))))
            lost.set()
            with pytest.raises(LostError, match=version.id):
                policy.wait_until_served(servers=1)
            eventually(lambda: "is lost" in policy.servers()[0].error)
            publish(policy, 2)
            assert engine.answers == [{0}, {2}]


@pytest.fixture
def models(client: quarry_store.Client) -> str:
    name = f"models-{uuid.uuid4().hex[:8]}"
    client.create_namespace(name, memory=True, quota_bytes=128 * MIB)
    return name


def reports(policy: Weights, version: Version, is_expected: Callable[[str], bool]) -> None:
    eventually(lambda: [it for it in policy.servers() if it.version == version.id and is_expected(it.error)])


def test_a_refusal_is_final_and_ends_with_its_rollback(
    cluster: LocalCluster, client: quarry_store.Client, models: str
) -> None:
    policy = client.weights(models, "policy")
    good = policy.publish(state(0), step=0)
    with serving(cluster, models) as engine:
        bad = policy.publish(state(UNLOADABLE), step=1)
        reports(policy, good, lambda it: it.startswith(f"version {bad.id} is refused: it does not load"))
        with pytest.raises(quarry_store.RefusedError, match="these weights do not fit"):
            policy.wait_until_served(servers=1)
        policy.activate(good)
        reports(policy, good, lambda it: not it)

        engine.stages[1].first = {}
        unfit = policy.publish(state(2), step=2)
        reports(policy, good, lambda it: it.startswith(f"version {unfit.id} is refused: ") and "that differ: 4" in it)
        engine.stages[1].first = None
        policy.activate(good)
        reports(policy, good, lambda it: not it)
        policy.activate(unfit)
        reports(policy, good, lambda it: unfit.id in it)
        assert engine.tried == [good.id, bad.id, good.id, bad.id, good.id]


def test_a_server_outlasts_copies_that_fail_for_a_while(
    cluster: LocalCluster, client: quarry_store.Client, models: str
) -> None:
    policy = client.weights(models, "policy")
    policy.publish(state(0), step=0)
    with serving(cluster, models) as engine:
        usual = engine.during_pause
        engine.during_pause = Mock(side_effect=[MemoryError(), *(usual() for _ in range(2))])
        publish(policy, 1)
        assert engine.answers == [{0}, {0}, {1}]

        engine.during_pause = Mock(side_effect=MemoryError())
        last = policy.publish(state(2), step=2)
        eventually(lambda: engine.tried.count(last.id) > 2)
        engine.during_pause = usual
        eventually(lambda: len(engine.answers) > 3)
        assert engine.answers[3] in ({1}, {2})


def test_a_sleeping_server_is_left_alone_and_after_a_failed_copy_takes_any_kept_version(
    cluster: LocalCluster, client: quarry_store.Client, models: str
) -> None:
    policy = client.weights(models, "policy")
    first = policy.publish(state(0), step=0)
    with serving(cluster, models) as engine:
        engine.is_asleep = True
        engine.unloadable.add(first.id)
        kept, bad = policy.publish(state(1), step=1), policy.publish(state(UNLOADABLE), step=2)
        eventually(lambda: all(it.advance(bad.id)["is_staged"] for it in engine.stages))
        assert engine.tried == [first.id]

        engine.is_asleep = False
        reports(policy, kept, lambda it: it.startswith(f"version {bad.id} is refused: "))
        assert engine.answers[-1] == {1}


def test_a_server_moves_only_with_its_tag_even_if_it_has_no_weights(
    cluster: LocalCluster, client: quarry_store.Client, models: str
) -> None:
    policy = client.weights(models, "policy")
    first = policy.publish(state(0), step=0)
    policy.tag(first, "prod")
    policy.tag(first, "kept")
    bad, unreleased = policy.publish(state(UNLOADABLE), step=1), policy.publish(state(2), step=2)
    with serving(cluster, models, "policy@prod") as engine:
        engine.unloadable.add(first.id)
        policy.tag(bad, "prod")
        eventually(lambda: engine.tried.count(bad.id) >= 2 <= engine.tried.count(first.id))
        assert (set(engine.tried), engine.answers) == ({first.id, bad.id}, [{0}])

        policy.tag(unreleased, "prod")
        reports(policy, unreleased, lambda it: not it)
        assert engine.answers == [{0}, {2}]


def test_a_pinned_server_is_listed_and_ignores_a_repeat_of_its_step(
    cluster: LocalCluster, client: quarry_store.Client, models: str
) -> None:
    policy = client.weights(models, "policy")
    pinned = policy.publish(state(0), step=0)
    with serving(cluster, models, "policy@0") as engine, serving(cluster, models) as canary:
        policy.publish(state(1), step=0)
        eventually(lambda: canary.answers == [{0}, {1}])
        reports(policy, pinned, lambda it: not it)
        assert engine.answers == [{0}]
    assert policy.servers() == []


def test_a_start_names_its_missing_tag_and_does_not_wait_for_a_retired_pin(
    cluster: LocalCluster, client: quarry_store.Client, models: str
) -> None:
    policy = client.weights(models, "policy")
    retired, *_ = (policy.publish(state(step), step=step) for step in range(3))
    for selector, error, cause in [
        ("prod", quarry_store.DeadlineError, "has no tag 'prod'"),
        (retired.id, quarry_store.VersionNotFoundError, retired.id),
    ]:
        source = Source(f"quarry://{models}/policy@{selector}", str(cluster.file))
        with pytest.raises(error, match=cause):
            source.hold_current(None, 0.1)
        with pytest.raises(error, match=cause):
            asyncio.run(Follower(source, TwoRanks(source), None).start("server", 0.1))


@pytest.mark.parametrize("pick", [min, max])
def test_a_start_waits_for_the_version_after_a_lost_one(
    cluster: LocalCluster, client: quarry_store.Client, models: str, pick: Callable[..., str]
) -> None:
    policy, values, loaded = client.weights(models, "policy"), client.namespace(models), state(-1)
    lost = policy.publish(state(0), step=0)
    values.delete(pick(values.list(f".weights/policy@{lost.id}")))

    def load(held: HeldVersion) -> None:
        held.read_into(loaded)

    source = Source(f"quarry://{models}/policy", str(cluster.file))
    with pytest.raises(quarry_store.DeadlineError, match=f"has lost its version {lost.id}"):
        source.load_current(None, 0.2, load)
    trainer = threading.Timer(0.3, policy.publish, [state(1)], {"step": 1})
    trainer.start()
    source.load_current(None, 60, load)
    trainer.join()
    torch.testing.assert_close(loaded, state(1))


def test_an_adapter_is_refused_as_a_whole_model(cluster: LocalCluster, models: str, tmp_path: Path) -> None:
    url = f"quarry://{models}/policy"
    save_file({f"q.lora_{it}.weight": torch.ones(2, 2) for it in "AB"}, tmp_path / "adapter_model.safetensors")
    (tmp_path / "adapter_config.json").write_text('{"peft_type": "LORA"}')
    command = ["quarry", "weights", "import", "--adapter", str(tmp_path), url]
    subprocess.run(command, env=os.environ | {"QUARRY_CLUSTER": str(cluster.file)}, check=True, timeout=60)
    remedy = f"it is an adapter, .* --lora-modules NAME={url}"
    with pytest.raises(quarry_store.ConfigurationError, match=remedy), serving(cluster, models):
        pass


def test_a_tied_model_takes_a_head_only_as_a_copy_of_its_embedding(client: quarry_store.Client, models: str) -> None:
    policy, embedding = client.weights(models, "policy"), torch.rand(100, 16)
    tensors = {"model.embed_tokens.weight": embedding, "lm_head.weight": embedding.clone()}
    with policy.open(policy.publish(tensors, step=0)) as held:
        assert list(without_head(held, 0, 1)) == ["model.embed_tokens.weight"]
    tensors["lm_head.weight"][-1, -1] += 1
    with policy.open(policy.publish(tensors, step=1)) as held:
        without_head(held, 0, 2)
        with pytest.raises(ValueError, match=r"lm_head\.weight differs from the tied embedding"):
            without_head(held, 1, 2)


def test_only_a_version_with_the_served_names_and_shapes_fits() -> None:
    def tensors(*names: str, rows: int = 4, dtype: torch.dtype = torch.float32) -> dict[str, TensorInfo]:
        return dict.fromkeys(names, TensorInfo(dtype, (rows,)))

    tied, untied = (SimpleNamespace(tie_word_embeddings=it, num_hidden_layers=2) for it in (True, False))
    used = "model.norm.weight", "model.layers.1.w"
    files = tensors(*used, "lm_head.weight", "model.layers.2.w", "mtp.fc.weight", "model.layers.0.rotary_emb.inv_freq")
    check_fit(tied, files, tensors(*used, dtype=torch.bfloat16))
    for config, offered, cause in [
        (untied, tensors(*used), "lm_head.weight is absent, but (4,)"),
        (tied, tensors(used[0]), "model.layers.1.w is absent, but (4,)"),
        (tied, tensors(*used, "value_head.weight"), "value_head.weight is (4,), but absent in the served model"),
        (tied, tensors(*used, rows=8), "model.layers.1.w is (8,), but (4,)"),
    ]:
        with pytest.raises(ValueError, match=re.escape(cause)):
            check_fit(config, files, offered)


def test_quantized_weights_keep_their_type_and_need_their_scales() -> None:
    config = SimpleNamespace(tie_word_embeddings=False, num_hidden_layers=1)
    plain, quantized = TensorInfo(torch.float32, (4,)), TensorInfo(torch.int8, (4,))
    tensors = {"mlp.up.weight": quantized, "mlp.up.weight_scale": plain, "mlp.router.weight": plain}
    check_scales(config, tensors)
    with pytest.raises(ValueError, match=r"mlp.up.weight is torch.float32, not torch.int8"):
        check_fit(config, tensors, tensors | {"mlp.up.weight": plain})
    with pytest.raises(ValueError, match=r"mlp.up.weight is torch.float32, but has a scale"):
        check_scales(config, tensors | {"mlp.up.weight": plain})
    with pytest.raises(ValueError, match=r"mlp.down.weight is torch.int8, but has no scale"):
        check_scales(config, tensors | {"mlp.down.weight": quantized})
