"""What a run keeps of the saves of `QuarryWriter`, and where it resumes."""

import uuid

import pytest
import torch
import torch.distributed.checkpoint as dcp

import quarry_store as qs
from quarry_store import Client, LocalCluster, Run
from quarry_store.dcp import QuarryWriter, load_latest
from states import check, check_latest, save, state

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture
def run(client: Client) -> Run:
    return Run(client.create_objects(uuid.uuid4().hex), "run")


def test_milestones_stay_even_for_a_cluster_that_knows_them_only_from_the_origin(run: Run, client: Client) -> None:
    for step in range(1, 7):
        dcp.save({"step": step}, storage_writer=QuarryWriter(run, step, persist_every=2))
    for step in (2, 4, 6):
        QuarryWriter(run, step).wait_for_origin(120)
    assert run.keep_last(1) == [1, 3, 5]
    client.clear_namespace(run.objects.name)
    assert [(it.step, it.in_cluster) for it in run.steps()] == [(2, False), (4, False), (6, False)]
    assert run.keep_last(1, include_origin_only=True) == []
    assert run.keep_last(1, keep_every=4, include_origin_only=True) == [2]


def test_a_skipped_step_is_persisted_under_its_own_name(run: Run, cluster: LocalCluster) -> None:
    save(run, 3, {"persist_every": 2, "ttl": 600})
    assert run.persist(3, 120).in_origin
    assert [it.state for it in run.objects.scan()] == ["uploaded"] * 3
    assert check_latest(run) == 3
    dcp.load(found := state(-1), checkpoint_id=cluster.origin_folder / run.objects.name / "run/step-3")
    check(found, 3)


def test_a_trainer_does_not_start_over_unnoticed(run: Run, cluster: LocalCluster) -> None:
    folder = cluster.origin_folder / run.objects.name / "run"
    for step in (1, 2):
        dcp.save({"a": torch.full((999,), step)}, checkpoint_id=folder / f"step-{step}")
    shard = folder / "step-2/__0_0.distcp"
    shard.write_bytes(shard.read_bytes()[:-1])
    with pytest.warns(RuntimeWarning, match="step-2/__0_0.distcp is truncated"):
        assert load_latest({"a": torch.full((999,), 0)}, run) == 1
    (folder / "step-1/__0_0.distcp").unlink()
    with pytest.raises(qs.LostError, match="no checkpoint of the run is complete"):
        load_latest({}, run)
    with pytest.warns(RuntimeWarning, match="no checkpoint of the run is complete"):
        assert load_latest({}, run, strict=False) is None
