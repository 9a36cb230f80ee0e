"""`torch.distributed.checkpoint` with nothing but a `quarry://` URL."""

import pickle
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from fsspec import AbstractFileSystem

from quarry_store import LocalCluster, Objects
from quarry_store._core.calls import Steps
from quarry_store.fsspec._entry import Entry
from support import eventually

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def state(seed: int) -> dict[str, object]:
    return {"weights": torch.full((300, 300), seed), "bias": torch.full((3,), seed), "seed": seed}


def loaded_seed(location: str | Path) -> object:
    target = state(-1)
    dcp.load(target, checkpoint_id=location)
    torch.testing.assert_close(target, state(target["seed"]))
    return target["seed"]


@pytest.mark.parametrize("kind", ["once", "mutable"])
def test_a_save_replaces_leftovers_but_never_a_complete_checkpoint(
    fs: AbstractFileSystem, cluster: LocalCluster, kind: str, request: pytest.FixtureRequest
) -> None:
    objects: Objects = request.getfixturevalue(kind)
    url = f"quarry://{objects.name}/step-1"
    # A save of two ranks has died before its rename.
    fs.pipe({f"{url}/{name}": b"leftover" for name in ("__0_0.distcp", "__1_0.distcp", ".metadata.tmp")})
    assert {stat.state for stat in objects.scan()} == {"manual", "never"}

    dcp.save(state(1), checkpoint_id=url)
    assert [key for key, _ in objects.named_by("step-1/.metadata")] == ["step-1/__0_0.distcp"]
    versions = {stat.key: stat.version for stat in objects.scan()}
    with pytest.raises(dcp.CheckpointException, match="the checkpoint is complete"):
        dcp.save(state(2), checkpoint_id=url)
    with pytest.raises(PermissionError, match="complete checkpoint"):
        fs.rm(f"{url}/__0_0.distcp")
    assert {stat.key: stat.version for stat in objects.scan()} == versions
    assert loaded_seed(url) == 1

    folder = cluster.origin_folder / objects.name / "step-1"
    eventually((folder / ".metadata").exists)
    assert loaded_seed(folder) == 1
    assert sorted(file.name for file in folder.iterdir()) == [".metadata", "__0_0.distcp"]


def test_a_failed_save_leaves_no_metadata(fs: AbstractFileSystem, once: Objects) -> None:
    class Failing(dcp.DefaultSavePlanner):
        def resolve_data(self, item: dcp.WriteItem) -> object:
            if item.index.fqn == "weights":
                raise LookupError("the rank fails")
            return super().resolve_data(item)

    url = f"quarry://{once.name}/step-1"
    with pytest.raises(dcp.CheckpointException, match="the rank fails"):
        dcp.save(state(1), checkpoint_id=url, planner=Failing())
    with pytest.raises(FileNotFoundError, match="missing shard"):
        fs.pipe(f"{url}/.metadata", pickle.dumps("__0_0.distcp"))
    assert not fs.exists(url)


def test_steps_are_saved_found_and_purged_as_torchtitan_does(
    fs: AbstractFileSystem, once: Objects, cluster: LocalCluster
) -> None:
    run = f"quarry://{once.name}/checkpoint"

    def steps() -> dict[str, bool]:
        return {path.rpartition("/")[2]: fs.isfile(f"{path}/.metadata") for path in fs.ls(run, detail=False)}

    assert not fs.isdir(run)
    dcp.save(state(1), checkpoint_id=f"{run}/step-1")
    dcp.async_save(state(10), checkpoint_id=f"{run}/step-10").result()
    fs.pipe(f"{run}/step-2/__0_0.distcp", b"abandoned")
    assert steps() == {"step-1": True, "step-10": True, "step-2": False}
    once.persist("checkpoint/step-1/.metadata")
    fs.rm(f"{run}/step-1", recursive=True)
    fs.rm(f"{run}/step-2", recursive=True)
    with pytest.raises(FileNotFoundError):
        fs.rm(f"{run}/step-2", recursive=True)
    assert steps() == {"step-10": True}
    assert loaded_seed(f"{run}/step-10") == 10
    assert [*(cluster.origin_folder / once.name).glob("checkpoint/step-1/*")] == []


def test_a_checkpoint_that_is_put_or_moved_gets_its_marker_last(
    fs: AbstractFileSystem, once: Objects, tmp_path: Path
) -> None:
    dcp.save(state(1), storage_writer=dcp.FileSystemWriter(tmp_path, thread_count=2))
    fs.put(f"{tmp_path}/", f"{once.name}/put", recursive=True)
    assert len(once.named_by("put/.metadata")) == 2
    fs.mv(f"{once.name}/put", f"{once.name}/moved", recursive=True)
    assert len(once.named_by("moved/.metadata")) == 2
    assert fs.ls(once.name, detail=False) == [f"{once.name}/moved"]
    assert loaded_seed(f"quarry://{once.name}/moved") == 1


def test_shards_stay_while_the_delete_of_their_metadata_is_pending(
    fs: AbstractFileSystem, once: Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    delete = Entry.delete

    def never_confirmed(entry: Entry, *only: Any) -> Steps[str]:
        yield from delete(entry, *only)
        return "pending"

    dcp.save(state(1), checkpoint_id=f"quarry://{once.name}/step-1")
    monkeypatch.setattr(Entry, "delete", never_confirmed)
    for _ in range(2):
        with pytest.raises(OSError, match="shards stay"):
            fs.rm(f"{once.name}/step-1", recursive=True)
    assert list(once.list(cluster_only=True)) == ["step-1/__0_0.distcp"]
