"""Saves and loads by several ranks, against Azurite and MinIO. A test that kills a node restarts it."""

import os
import random
import signal
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Any

import fsspec
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.fsspec_filesystem import FsspecWriter
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.distributed.fsdp import fully_shard

import quarry_store
from members import Members
from quarry_store import Client, LocalCluster, Run
from quarry_store.dcp import QuarryReader, QuarryWriter, load_latest
from ranks import Failure, Group
from states import TIMES, check, check_latest, check_with_stock_torch, long_form, mesh, save, state
from stores import Store
from support import MIB, eventually, frozen

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@dataclass
class Site:
    store: Store
    cluster: LocalCluster
    members: Members
    client: Client

    def new_run(self, **settings: Any) -> Run:
        """A run in its own namespace. Its folder in the origin is the namespace's name, and then `run`."""
        name = uuid.uuid4().hex
        return Run(self.client.create_objects(name, origin=f"{self.store.url}/{name}", **settings), "run")

    def in_origin(self, run: Run, step: int) -> list[str]:
        return self.store.names(f"{run.objects.name}/{run.key(step)}/")


@pytest.fixture(scope="module", params=["azurite", pytest.param("minio", marks=long_form)])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as cleanup:
        store = Store(cleanup, request.param, tmp_path_factory.mktemp("store"))
        with pytest.MonkeyPatch.context() as patch:
            for name, value in store.environment.items():
                patch.setenv(name, value)
            cluster = cleanup.enter_context(quarry_store.up(data_nodes=3))
        members = Members(cleanup, cluster, store.environment)
        yield Site(store, cluster, members, cleanup.enter_context(cluster.connect(timeout=60)))


@pytest.fixture(scope="module")
def two() -> Iterator[Group]:
    with Group(2) as group:
        yield group


@pytest.fixture(scope="module")
def four() -> Iterator[Group]:
    with Group(4) as group:
        yield group


def load(run: Run, step: int, dimension: int) -> None:
    dcp.load(found := state(-1, dimension), storage_reader=QuarryReader(run, step))
    check(found, step, dimension)


def test_a_save_loads_with_other_ranks_and_shards_and_from_the_origin(site: Site, two: Group, four: Group) -> None:
    run = site.new_run()
    assert four.run(check_latest, run) == [None] * 4
    two.run(save, run, 1)
    assert four.run(check_latest, run) == four.run(check_latest, run, 1) == [1] * 4
    four.run(save, run, 2)
    assert two.run(check_latest, run, 1) == [2] * 2
    QuarryWriter(run, 2).wait_for_origin(120)
    assert len(site.in_origin(run, 2)) == 5
    check_with_stock_torch(site.store, site.in_origin(run, 2), 2)


def save_with_stock_torch(folder: Path, step: int) -> None:
    dcp.save(state(step), checkpoint_id=folder)


def test_a_stock_checkpoint_in_the_origin_loads_and_is_not_replaced(
    site: Site, two: Group, four: Group, tmp_path: Path
) -> None:
    run = site.new_run()
    two.run(save_with_stock_torch, tmp_path, 7)
    for file in tmp_path.iterdir():
        site.store.put(f"{run.objects.name}/run/step-7/{file.name}", file.read_bytes())
    # A step that is not persisted must not hide it either.
    assert all("already has a checkpoint" in it for it in two.fail(save, run, 7, {"persist_every": 2}))
    assert four.run(check_latest, run, 1) == [7] * 4


class FailingPlanner(dcp.DefaultSavePlanner):
    def resolve_data(self, item: Any) -> Any:
        assert dist.get_rank() == 0, "out of luck"
        return super().resolve_data(item)


def save_and_fail(run: Run, step: int) -> None:
    dcp.save(state(step + 100), storage_writer=QuarryWriter(run, step), planner=FailingPlanner())


def test_a_failed_rank_leaves_no_metadata_and_only_a_complete_save_blocks_the_next(site: Site, two: Group) -> None:
    run = site.new_run()
    assert all("out of luck" in it for it in two.fail(save_and_fail, run, 1))
    [leftover] = run.objects.list()
    assert leftover.endswith(".distcp")
    assert run.latest() is None
    run.objects.persist(leftover, 120)

    two.run(save, run, 1)
    eventually(lambda: not any(name.endswith(leftover) for name in site.in_origin(run, 1)))
    before = {it.key: it.version for it in run.objects.scan(cluster_only=True)}
    assert len(before) == 3
    # This planner would fail if a rank began to write.
    for error in two.fail(save_and_fail, run, 1):
        assert "already has a checkpoint" in error
        assert "out of luck" not in error
    assert {it.key: it.version for it in run.objects.scan(cluster_only=True)} == before
    assert check_latest(run) == 1


def save_to_url(cluster: Path, url: str, is_failing: bool) -> None:
    saved, planner = (state(100), FailingPlanner()) if is_failing else (state(1), None)
    dcp.save(saved, storage_writer=FsspecWriter(url, cluster=str(cluster), timeout=60), planner=planner)


def test_ranks_save_by_url_over_the_leftovers_of_a_failed_save(site: Site, two: Group) -> None:
    run = site.new_run()
    url = f"quarry://{run.objects.name}/{run.key(1)}"
    assert all("out of luck" in it for it in two.fail(save_to_url, site.cluster.file, url, True))
    run.objects.put(f"{run.key(1)}/__1_0.save-0123456789abcdef.distcp", b"an earlier leftover", wait_for_origin=True)
    two.run(save_to_url, site.cluster.file, url, False)
    run.persist(1, 120)
    names = site.in_origin(run, 1)
    assert len(names) == len(list(run.objects.list())) == 3
    check_with_stock_torch(site.store, names, 1)


def load_step_of_rank(run: Run) -> None:
    dcp.load(state(-1), storage_reader=QuarryReader(run, dist.get_rank()))


def test_ranks_cannot_load_different_steps(site: Site, two: Group) -> None:
    run = site.new_run(upload="never")
    for step in (0, 1):
        save(run, step)
    assert all("the ranks load different checkpoints" in it for it in two.fail(load_step_of_rank, run))


def save_with_cached_plans(run: Run) -> None:
    planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
    for step in (1, 2, 3):
        dcp.save(state(step), storage_writer=QuarryWriter(run, step), planner=planner)


def test_a_planner_may_cache_its_plans(site: Site, two: Group) -> None:
    run = site.new_run(upload="never")
    two.run(save_with_cached_plans, run)
    assert check_latest(run) == 3


def save_in_background(run: Run, step: int, kind: AsyncCheckpointerType) -> None:
    saved, writer = state(step), QuarryWriter(run, step)
    future = dcp.async_save(saved, storage_writer=writer, async_checkpointer_type=kind)
    saved["replicated"].zero_()
    future.result(200)
    writer.wait_for_origin(120)


# Each rank's process imports torch anew.
@pytest.mark.parametrize(("kind", "size"), [("thread", 2), ("process", 1), pytest.param("process", 2, marks=long_form)])
def test_an_async_save_keeps_the_state_of_its_start(site: Site, kind: str, size: int) -> None:
    run = site.new_run()
    with Group(size) as group:
        group.run(save_in_background, run, 1, AsyncCheckpointerType(kind))
        group.run(stop_checkpoint_process)
    check_with_stock_torch(site.store, site.in_origin(run, 1), 1)


def stop_checkpoint_process() -> None:
    for child in torch.multiprocessing.active_children():
        child.kill()


def test_the_metadata_follows_its_shards_after_the_trainer_has_died(site: Site) -> None:
    # At this rate the large shard takes seconds, and the metadata no time.
    run = site.new_run(upload_rate=MIB)
    with Group(2) as group:
        group.run(save, run, 1)

    def complete() -> list[str] | None:
        names = site.in_origin(run, 1)
        return names if any(name.endswith("/.metadata") for name in names) else None

    check_with_stock_torch(site.store, eventually(complete, 120), 1)


def test_saves_and_loads_go_on_while_the_origin_is_down(site: Site) -> None:
    run = site.new_run()
    with frozen([site.store.process.pid]):
        save(run, 1, {"timeout": 20})
        load(run, 1, 0)
        with pytest.raises(quarry_store.UploadTimeoutError):
            QuarryWriter(run, 1).wait_for_origin(0.5)
    QuarryWriter(run, 1).wait_for_origin(200)
    check_with_stock_torch(site.store, site.in_origin(run, 1), 1)


def save_by_url(url: str, step: int) -> None:
    dcp.save(state(step), checkpoint_id=f"{url}/step-{step}")


def steps_by_url(url: str) -> dict[str, bool]:
    """Asks what torchtitan asks before it loads or prunes."""
    fs = fsspec.filesystem("quarry")
    folders = fs.ls(url, detail=False) if fs.isdir(url) else []
    return {it.rpartition("/")[2]: fs.isfile(f"{it}/.metadata") for it in folders}


@pytest.mark.filterwarnings("ignore:the origin of .* is unreachable", "ignore:the cluster is still removing")
def test_a_trainer_goes_on_by_url_while_the_origin_is_down_and_never_starts_over(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUARRY_CLUSTER", str(site.cluster.file))
    objects = site.new_run().objects
    fresh, unseen, resumed, rebuilt = (f"quarry://{objects.name}/{it}" for it in ("a", "b", "c", "d"))
    for name in ("c", "d"):
        site.store.put(f"{objects.name}/{name}/step-7/.metadata", b"only in the origin")
    assert (steps_by_url(fresh), steps_by_url(resumed)) == ({}, {"step-7": True})
    fs = fsspec.filesystem("quarry")

    with frozen([site.store.process.pid]), ThreadPoolExecutor(4) as threads:
        doubts = [(fs.isdir, ""), (fs.ls, ""), (fs.isfile, "/step-7/.metadata"), (fs.exists, "/step-7/.metadata")]
        answers = [threads.submit(ask, rebuilt + path) for ask, path in doubts]
        assert (steps_by_url(fresh), steps_by_url(resumed)) == ({}, {"step-7": True})
        for step in (1, 2, 3):
            save_by_url(unseen, step)
        fs.pipe(f"{unseen}/step-4/__0_0.distcp", b"abandoned")
        assert steps_by_url(unseen) == {"step-1": True, "step-2": True, "step-3": True, "step-4": False}
        fs.rm(f"{unseen}/step-4", recursive=True)
        with pytest.raises(OSError, match="until the origin has a later one"):
            fs.rm(f"{unseen}/step-1", recursive=True)
        fs.rm(f"{unseen}/step-2", recursive=True)
        assert steps_by_url(unseen) == {"step-1": True, "step-3": True}
        dcp.load(found := state(-1), checkpoint_id=f"{unseen}/step-3")
        check(found, 3)
        for answer in answers:
            assert isinstance(answer.exception(), quarry_store.UnavailableError | TimeoutError)
    objects.persist("b/step-3/.metadata", 200)
    check_with_stock_torch(site.store, site.store.names(f"{objects.name}/b/step-3/"), 3)


def load_replicated(run: Run, size: int) -> None:
    dcp.load(found := {"weights": torch.zeros(size, dtype=torch.uint8)}, storage_reader=QuarryReader(run, 1))
    assert found["weights"].min() == 7


def test_four_ranks_that_load_the_same_tensor_read_each_page_from_the_disk_once(site: Site, four: Group) -> None:
    run = site.new_run(upload="never")
    dcp.save({"weights": torch.full((15 * MIB,), 7, dtype=torch.uint8)}, storage_writer=QuarryWriter(run, 1))

    def disk_reads() -> float:
        series = r'quarry_datanode_staging_lookups_total\S*result="(?:miss|full)"'
        return sum(site.members.metric(name, series) for name in site.members.data_nodes)

    before = disk_reads()
    four.run(load_replicated, run, 15 * MIB)
    # Without sharing, four pages would take 16 reads. A reader that a stalled node keeps waiting takes the other copy.
    assert 0 < disk_reads() - before <= 8


def train(run: Run, killed_in: int | None) -> tuple[int, dict[str, Any]]:
    """Trains a small language model to step 6. Returns the step at which it resumed, and the weights."""
    torch.manual_seed(0)
    # In double precision, the number of ranks changes the sums of gradients by far less than one step does.
    layers = [torch.nn.TransformerEncoderLayer(32, 4, 64, dropout=0, batch_first=True) for _ in range(2)]
    model = torch.nn.Sequential(torch.nn.Embedding(50, 32), *layers, torch.nn.Linear(32, 50)).double()
    for module in (*layers, model):
        fully_shard(module, mesh=mesh())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-4)

    def current() -> dict[str, Any]:
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    start = load_latest(saved := current(), run) or 0
    set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
    for step in range(start + 1, 7):
        batch = torch.randint(50, (8, 9), generator=torch.Generator().manual_seed(step))
        tokens = batch.chunk(dist.get_world_size())[dist.get_rank()]
        torch.nn.functional.cross_entropy(model(tokens[:, :-1]).mT, tokens[:, 1:]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == killed_in:
            os.kill(os.getpid(), signal.SIGKILL)
        if step % 2 == 0:
            dcp.save(current(), storage_writer=QuarryWriter(run, step))
    return start, {name: weights.full_tensor().numpy() for name, weights in model.state_dict().items()}


def test_a_killed_training_resumes_with_other_ranks_to_the_same_weights(site: Site, two: Group, four: Group) -> None:
    _, expected = two.run(train, site.new_run(upload="never"), None)[0]
    run = site.new_run()
    with Group(2) as killed:
        assert killed.fail(train, run, 5) == ["the rank died"] * 2
    start, found = four.run(train, run, None)[0]
    assert start == 4
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-9)


def audit_origin(site: Site, run: Run, done: Event) -> set[int]:
    """Loads each checkpoint with stock torch, from the objects that the origin had when `.metadata` was first seen."""
    checked: set[int] = set()
    while True:
        is_last = done.wait(0.2)
        names = site.store.names(f"{run.objects.name}/")
        for folder in {name.removesuffix(".metadata") for name in names if name.endswith("/.metadata")}:
            if (step := int(folder.rstrip("/").rpartition("-")[2])) not in checked:
                # The leftovers of a failed save may vanish at any time.
                metadata = site.store.get(f"{folder}.metadata")
                shards = [name for name in names if name.startswith(folder) and Path(name).name.encode() in metadata]
                check_with_stock_torch(site.store, [f"{folder}.metadata", *shards], step)
                checked.add(step)
        if is_last:
            return checked


def connect(run: Run) -> None:
    run.objects.stat("any")


@pytest.mark.timeout(1200 * TIMES)
def test_the_latest_checkpoint_is_right_whatever_is_killed_during_a_save(site: Site) -> None:
    seed = int(os.environ.get("QUARRY_SEED") or random.SystemRandom().getrandbits(32))
    print(f"QUARRY_SEED={seed}")
    chance = random.Random(seed)
    victims = ["rank", "rank", "trainer", "data node", "leader"] * (1 if TIMES == 1 else 4 * TIMES)
    chance.shuffle(victims)
    run, members, done, tally = site.new_run(), site.members, Event(), Counter()
    with ExitStack() as cleanup:
        audit = cleanup.enter_context(ThreadPoolExecutor(1)).submit(audit_origin, site, run, done)
        cleanup.callback(done.set)
        group = cleanup.enter_context(Group(2))
        group.run(save, run, 0)
        began = time.monotonic()
        group.run(save, run, latest := 1)
        duration = time.monotonic() - began
        for victim in victims:
            node = members.leader() if victim == "leader" else chance.choice(members.data_nodes)
            group.start(save, run, step := latest + 1)
            time.sleep(chance.uniform(0, 1.2 * duration))
            if victim in ("rank", "trainer"):
                for process in chance.sample(group.processes, 1 if victim == "rank" else 2):
                    process.kill()
                is_acknowledged = not all(isinstance(it, Failure) for it in group.outcomes())
                group.close()
                group = cleanup.enter_context(Group(2))
                group.run(connect, run)
                found = check_latest(run)
                assert found in ({step} if is_acknowledged else {latest, step})
                tally[victim, "complete" if found == step else "failed"] += 1
                if found != step:
                    # The save is repeated over its leftovers. The dead coordinator's last request may still win.
                    group.start(save, run, step)
                    for it in group.outcomes():
                        assert it is None or "AlreadyExistsError" in it.text, it.text
                    assert check_latest(run) == step
            else:
                members.kill(node)
                try:
                    assert group.outcomes() == [None, None]
                    assert check_latest(run) == step
                finally:
                    members.restart(node)
                tally[victim, "complete"] += 1
            latest = step
        for step in range(latest + 1):
            QuarryWriter(run, step).wait_for_origin(200)
    assert audit.result() == set(range(latest + 1))
    print(sorted(tally.items()))


def test_an_archived_step_replaces_no_readable_one(site: Site) -> None:
    if not site.store.url.startswith("az://"):
        pytest.skip("MinIO has no archive")
    run = site.new_run()
    for step in (1, 2, 3):
        part = run.objects.put(f"{run.key(step)}/weights", b"weights")
        run.objects.put(f"{run.key(step)}/.metadata", b"done", after=[part], wait_for_origin=True)
    archived = [f"{run.objects.name}/run/{name}" for name in ("step-1/weights", "step-3/.metadata")]
    for name in archived:
        site.store.set_tier(name, "Archive")
    assert [(it.state, it.in_origin) for it in run.steps()] == [("complete", step == 2) for step in (1, 2, 3)]

    site.client.clear_namespace(run.objects.name)
    assert [it.state for it in run.steps()] == ["unavailable", "complete", "unavailable"]
    with pytest.raises(quarry_store.InvalidArgumentError, match="step-1/weights is archived"):
        run.rewind(1, include_origin_only=True)
    assert run.keep_last(1, include_origin_only=True) == []

    for name in archived:
        site.store.set_tier(name, "Hot")
    assert run.rewind(1, include_origin_only=True) == [2, 3]
