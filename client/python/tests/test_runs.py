"""Markers, and the checkpoints of a run."""

import asyncio
import pickle
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import quarry_store as qs
from quarry_store import Client, LocalCluster, Objects, Run


@pytest.fixture
def objects(client: Client) -> Objects:
    return client.create_objects(uuid.uuid4().hex)


def save(objects: Objects, folder: str, **options: Any) -> None:
    parts = [objects.put(f"{folder}/{name}", b"part", upload="manual") for name in "ab"]
    objects.put(f"{folder}/.metadata", b"metadata", after=parts, **options)


def save_as_stock(folder: Path, written: list[str]) -> None:
    folder.mkdir(parents=True)
    (folder / ".metadata").write_bytes(pickle.dumps({"a": "__0_0.distcp", "b": "__1_0.distcp"}))
    for name in written:
        (folder / name).write_bytes(b"part")


def test_a_marker_takes_stats_and_pairs_and_persists_what_it_names(objects: Objects) -> None:
    first, second = (objects.put(key, b"part", upload="manual") for key in "ab")
    objects.put("done", b"", after=[first, (b"b", second.version)], wait_for_origin=True)
    assert [it.state for it in objects.scan()] == ["uploaded"] * 3
    assert objects.named_by("done") == [("a", first.version), ("b", second.version)]
    assert (objects.named_by("a"), objects.named_by("absent")) == ([], None)
    with pytest.raises(qs.UploadError, match="is missing: c"):
        objects.put("broken", b"", after=[("c", first.version)], wait_for_origin=True)
    for invalid in (("a", None), ("a", "7"), ("a//b", first.version)):
        with pytest.raises(qs.InvalidArgumentError):
            objects.put("other", b"", after=[invalid])


def test_latest_skips_what_does_not_load_and_keep_last_spares_saves_in_progress(objects: Objects) -> None:
    run = pickle.loads(pickle.dumps(Run(objects, "run/")))
    assert (run.key(7), run.latest(), run.steps(), run.keep_last(1)) == ("run/step-7", None, [], [])
    save(objects, "run/step_1", wait_for_origin=True)
    for folder in ("run/2", "run/checkpoint-10", "run/step-11"):
        save(objects, folder, upload="manual")
    objects.delete("run/step-11/b")
    for key in ("run/step-3/a", "run/step-4/a", "run/step-12/a", "run/logs/a"):
        objects.put(key, b"part", upload="manual")
    assert run.latest() == qs.Checkpoint(10, "run/checkpoint-10", "complete", True, False, 16, "")
    assert [(it.step, it.detail) for it in run.steps()[-2:]] == [
        (11, "run/step-11/b is missing"),
        (12, ".metadata is missing"),
    ]
    assert run.keep_last(1, dry_run=True) == run.keep_last(1) == [2]
    with objects.create("run/step-4/b", upload="manual"):
        assert run.keep_last(1, grace=0) == [3]
    assert [it.step for it in run.steps()] == [1, 4, 10, 11, 12]
    assert objects.stat("run/logs/a")
    with pytest.raises(qs.InvalidArgumentError):
        run.keep_last(0)


def test_checkpoints_that_only_the_origin_has_are_found_and_pruned_on_request(
    cluster: LocalCluster, objects: Objects
) -> None:
    origin, run = cluster.origin_folder / objects.name, Run(objects)
    save_as_stock(origin / "step-1", ["__0_0.distcp", "__1_0.distcp"])
    save_as_stock(origin / "step-2", ["__0_0.distcp", "__1_0.distcp"])
    save_as_stock(origin / "step-3", ["__0_0.distcp"])
    latest = run.latest()
    assert latest
    assert (latest.step, latest.in_cluster, latest.in_origin) == (2, False, True)
    assert run.latest(cluster_only=True) is None
    with pytest.raises(qs.BatchError, match="only in the origin"):
        run.keep_last(1)
    assert run.keep_last(1, include_origin_only=True) == [1]
    assert [it.state for it in run.steps()] == ["complete", "broken"]
    assert not list(origin.glob("step-1/*"))


def test_a_folder_stays_while_a_kept_checkpoint_has_a_part_in_it(objects: Objects) -> None:
    run = Run(objects)
    for step in (1, 2):
        save(objects, run.key(step), upload="manual")
    objects.put("step-3/.metadata", b"", after=objects.scan("step-1/a"), wait_for_origin=True)
    assert run.keep_last(1) == [2]
    assert run.latest() == qs.Checkpoint(3, "step-3", "complete", True, True, 0, "")


def test_wait_for_returns_the_first_complete_checkpoint_from_a_step_on(objects: Objects) -> None:
    run = Run(objects, "run")
    save(objects, run.key(10))
    with pytest.raises(qs.DeadlineError, match="from step 11"):
        run.wait_for(11, timeout=0)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(run.wait_for, 11, 120)
        save(objects, run.key(20))
        assert waiting.result().step == 20
    assert asyncio.run(qs.AsyncRun(objects, "run").wait_for(0)).step == 10
