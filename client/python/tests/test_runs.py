"""Markers, and the checkpoints of a run."""

import asyncio
import json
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


def steps(run: Run) -> list[int]:
    return [it.step for it in run.steps()]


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
    for key in ("run/step-3/a.distcp", "run/step-4/a.distcp", "run/step-12/a.distcp", "run/logs/a"):
        objects.put(key, b"part", upload="manual")
    with pytest.warns(RuntimeWarning, match="resumes from step 10: run/step-11 is broken"):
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


@pytest.mark.filterwarnings("ignore:.*step-3 is broken")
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
    assert run.latest(cluster_only=True) == latest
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
    with pytest.raises(qs.InvalidArgumentError, match="step-1, which step-3 needs"):
        run.delete(1)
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


def test_after_a_rollback_the_last_save_stays_and_a_rewind_resumes_from_it(
    cluster: LocalCluster, objects: Objects
) -> None:
    origin, run = cluster.origin_folder / objects.name, Run(objects)
    save_as_stock(origin / "step-500", ["__0_0.distcp", "__1_0.distcp"])
    for step in (100, 200, 400, 125):
        save(objects, run.key(step), wait_for_origin=True)
    with pytest.warns(RuntimeWarning, match="step 125 was saved after step 500"):
        assert run.keep_last(1) == [100, 200, 400]
    with pytest.warns(RuntimeWarning, match="rewind it to step 125"):
        assert run.latest().step == 500
    save(objects, run.key(200), wait_for_origin=True)
    with pytest.raises(qs.InvalidArgumentError, match="found 12; the nearest is 125"):
        run.rewind(12)
    assert run.rewind(125, include_origin_only=True, dry_run=True) == [200, 500]
    with pytest.raises(qs.BatchError, match="only in the origin"):
        run.rewind(125)
    assert run.rewind(125, include_origin_only=True) == [500]
    assert run.latest().step == 125
    assert {path.parent.name for path in origin.glob("step-*/*")} == {"step-125"}
    save(objects, run.key(200))


def test_a_delete_takes_one_step_and_says_if_it_did_not(objects: Objects) -> None:
    run = Run(objects, "run")
    save(objects, run.key(1), wait_for_origin=True)
    for step in (10, 100, 1000):
        save(objects, run.key(step), upload="manual")
    with pytest.warns(RuntimeWarning, match="6 objects of other steps"):
        assert len(objects.delete_prefix(run.key(10))) == 3
    assert [run.delete(step) for step in (10, 100)] == [False, True]
    with objects.create("run/step-1/c", upload="manual"), pytest.raises(qs.BatchUnavailableError, match="is open"):
        run.delete(1)
    with pytest.warns(RuntimeWarning, match="without a checkpoint in its origin"):
        assert run.delete(1)
    assert list(objects.list()) == [f"run/step-1000/{name}" for name in (".metadata", "a", "b")]


def test_the_folders_of_other_programs_are_neither_swept_nor_rewound(
    cluster: LocalCluster, client: Client, objects: Objects
) -> None:
    # A failed save through an earlier cluster has left these.
    objects.put_many({"step-8/__0_0.distcp": b"", "step-8/.metadata.tmp": b""}, upload="auto", wait_for_origin=True)
    client.clear_namespace(objects.name)
    origin, run = cluster.origin_folder / objects.name, Run(objects)
    theirs = ["checkpoint-500/model.safetensors", "checkpoint-9000/model.safetensors", "7/__0.metadata", "7/a.distcp"]
    for name in theirs:
        (origin / name).parent.mkdir(parents=True, exist_ok=True)
        (origin / name).write_bytes(b"weights")
    objects.put("2024/results.csv", b"", upload="manual")
    save(objects, run.key(5000), upload="manual")
    with pytest.warns(RuntimeWarning, match="no such step is pruned"):
        assert run.keep_last(3, grace=0, include_origin_only=True) == [8]
    with pytest.warns(RuntimeWarning, match="checkpoint-9000 stays"):
        assert run.rewind(5000, include_origin_only=True) == []
    assert all((origin / name).exists() for name in theirs)
    assert steps(run) == [7, 500, 2024, 5000, 9000]


def test_a_checkpoint_with_a_hold_does_not_replace_a_permanent_one(client: Client) -> None:
    run = Run(objects := client.create_objects(uuid.uuid4().hex, origin=None))
    for step, ttl in ((1, None), (2, None), (3, 600), (4, 600)):
        objects.put(f"step-{step}/.metadata", b"", after=[objects.put(f"step-{step}/a", b"part", ttl=ttl)])
    assert run.keep_last(1) == [1, 3]


def test_half_a_copy_by_another_tool_is_not_complete(cluster: LocalCluster, objects: Objects) -> None:
    origin, run = cluster.origin_folder / objects.name, Run(objects)
    located = pickle.dumps([{"relative_path": "a.distcp", "offset": offset, "length": 3} for offset in (0, 3)])
    index = json.dumps({"folder": "save", "files": ["a", "b"]}).encode()
    for step, metadata, name in ((1, located, "a.distcp"), (2, located[:-9], "a.distcp"), (3, index, "save/a")):
        (origin / f"step-{step}" / name).parent.mkdir(parents=True)
        (origin / f"step-{step}" / name).write_bytes(b"part")
        (origin / f"step-{step}/.metadata").write_bytes(metadata)
    details = ["step-1/a.distcp is truncated", ".metadata is truncated", "step-3/save/b is missing"]
    assert [(it.state, it.detail) for it in run.steps()] == [("broken", detail) for detail in details]
    with pytest.warns(RuntimeWarning, match="no checkpoint of the run is complete: step-3 is broken"):
        assert run.latest() is None
    with pytest.raises(qs.LostError, match="and 2 more"):
        run.latest(strict=True)


def test_a_persist_uploads_a_step_in_place_and_continues_an_interrupted_one(objects: Objects) -> None:
    run = Run(objects)
    # The persist of step 2 was interrupted after one part, and that of step 3 in release 0.4.0.
    for folder, first in (("step-1", "never"), ("step-2", "auto"), ("step-3.persisting", "never")):
        parts = [objects.put(f"{folder}/a", b"a", upload=first), objects.put(f"{folder}/b", b"b", upload="never")]
        objects.put(f"{folder}/.metadata", b"", after=parts, upload="never")
    versions = {it.key: it.version for it in objects.scan()}
    with pytest.raises(qs.QuarryError, match="never"):
        objects.persist("step-1/a")
    for step, folder in ((3, "step-3.persisting"), (2, "step-2"), (1, "step-1"), (1, "step-1")):
        assert run.persist(step, 120) == qs.Checkpoint(step, folder, "complete", True, True, 2, "")
    assert {it.key: it.version for it in objects.scan() if not it.key.endswith(".milestone")} == versions
    assert run.keep_last(1) == []
    assert run.keep_last(1, keep_every=0) == [1, 2]
