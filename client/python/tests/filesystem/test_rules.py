"""The rules for moving and deleting checkpoints, through the file system, `Run` and the commands alike."""

import pickle
import shutil
import subprocess
import uuid
import warnings
from itertools import pairwise
from pathlib import Path

import boto3
import pytest
import torch.distributed.checkpoint as dcp
from fsspec import AbstractFileSystem

import quarry_store as qs
from quarry_store import Client, LocalCluster, Objects, Run
from quarry_store._cluster.local import find_command
from quarry_store.dcp import QuarryWriter, load_latest
from support import eventually, payload, run_python

pytestmark = [
    pytest.mark.usefixtures("fs"),
    pytest.mark.filterwarnings("ignore::UserWarning", "error::RuntimeWarning"),
]


def quarry(line: str, code: int = 0, timeout: int = 60) -> str:
    """Returns the command's standard error."""
    command = [find_command(), *line.split(), f"--timeout={timeout}s"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr


def save(objects: Objects, folder: str, data: bytes = b"weights", **options: object) -> None:
    part = objects.put(f"{folder}/model.pt", data, **options)
    objects.put(f"{folder}/.metadata", b"done", after=[part], **options)


def write(path: Path, data: bytes = b"theirs") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def test_two_sources_for_one_target_are_refused_before_a_byte_moves(
    fs: AbstractFileSystem, mutable: Objects, tmp_path: Path
) -> None:
    keys = [f"demo/step-{step}/model.pt" for step in (1, 2, 3)]
    mutable.put_many({key: key.encode() for key in keys})
    steps, archive = fs.glob(f"{mutable.name}/demo/step-*"), f"{mutable.name}/archive/"
    files = [str(write(tmp_path / key)) for key in keys]
    for call, sources, target in (
        (fs.mv, steps, archive),
        (fs.copy, steps, archive),
        (fs.get, steps, f"{tmp_path}/out/"),
        (fs.put, files, archive),
    ):
        with pytest.raises(OSError, match="two sources for"):
            call(sources, target, recursive=True)
    assert list(mutable.list()) == keys

    fs.mv(f"{mutable.name}/demo/step-*", archive, recursive=True)
    assert [mutable.get(key.replace("demo", "archive")) for key in keys] == [key.encode() for key in keys]


def test_lists_of_folders_are_transferred_or_reported(fs: AbstractFileSystem, once: Objects, tmp_path: Path) -> None:
    def at(root: object, name: str) -> list[str]:
        return [f"{root}/{name}/step-{step}" for step in (1, 2)]

    for folder in at(tmp_path, "in"):
        write(Path(folder, "inner/weights"), folder[-1].encode())
        write(Path(folder, ".metadata"), b"done")
    calls = [
        (fs.put, at(tmp_path, "in"), at(once.name, "put")),
        (fs.copy, at(once.name, "put"), at(once.name, "copied")),
        (fs.mv, at(once.name, "copied"), at(once.name, "moved")),
        (fs.get, at(once.name, "moved"), at(tmp_path, "out")),
    ]
    for call, sources, targets in calls:
        with pytest.warns(RuntimeWarning, match="needs recursive=True"):
            call(sources, targets)
        call(sources, targets, recursive=True)
    assert [Path(folder, "inner/weights").read_bytes() for folder in at(tmp_path, "out")] == [b"1", b"2"]
    assert [key for key, _ in once.named_by("moved/step-1/.metadata")] == ["moved/step-1/inner/weights"]
    assert not list(once.list("copied/"))


def test_a_missing_source_among_others_is_reported(fs: AbstractFileSystem, once: Objects, tmp_path: Path) -> None:
    write(tmp_path / "in/a")
    folders = [f"{tmp_path}/in", *(f"{once.name}/{name}" for name in ("put", "copied", "moved")), f"{tmp_path}/out"]
    for call, (source, target) in zip((fs.put, fs.copy, fs.mv, fs.get), pairwise(folders), strict=True):
        with pytest.warns(RuntimeWarning, match="missing is not copied"):
            call([f"{source}/a", f"{source}/missing"], f"{target}/", recursive=True)
    assert (tmp_path / "out/a").exists()


def test_moving_one_file_of_the_last_checkpoint_warns(fs: AbstractFileSystem, once: Objects) -> None:
    for run in "ab":
        save(once, f"{run}/step-1")
    url = f"quarry://{once.name}"
    assert "without a complete checkpoint" in quarry(f"mv {url}/a/step-1/model.pt {url}/x")
    with pytest.warns(RuntimeWarning, match="without a complete checkpoint"):
        fs.mv(f"{url}/b/step-1/.metadata", f"{url}/y")


def test_a_put_warns_of_a_link_to_a_folder(fs: AbstractFileSystem, once: Objects, tmp_path: Path) -> None:
    write(tmp_path / "elsewhere/weights")
    (write(tmp_path / "run/log").parent / "best").symlink_to(tmp_path / "elsewhere")
    with pytest.warns(RuntimeWarning, match="run/best is not copied, because it is a link"):
        fs.put(str(tmp_path / "run"), f"{once.name}/run", recursive=True)
    assert list(once.list()) == ["run/log"]


def test_a_shard_that_is_waited_for_is_uploaded(fs: AbstractFileSystem, once: Objects) -> None:
    fs.pipe(f"{once.name}/step-1/__0_0.distcp", b"shard", wait_for_origin=True)
    assert once.stat("step-1/__0_0.distcp").state == "uploaded"


def test_a_truncated_shard_keeps_its_marker_from_being_put(
    fs: AbstractFileSystem, once: Objects, tmp_path: Path
) -> None:
    write(tmp_path / ".metadata", pickle.dumps({"relative_path": "a.distcp", "offset": 0, "length": 9}))
    write(tmp_path / "a.distcp", b"short")
    with pytest.raises(FileNotFoundError, match="is truncated"):
        fs.put(f"{tmp_path}/", f"{once.name}/step-1", recursive=True)
    assert once.stat("step-1/.metadata") is None


def test_a_copy_of_a_run_keeps_the_order_of_its_saves(fs: AbstractFileSystem, once: Objects) -> None:
    for step in (200, 100):
        save(once, f"run/step-{step}", upload="never")
    fs.copy(f"{once.name}/run", f"{once.name}/copy", recursive=True, upload="never")
    with pytest.warns(RuntimeWarning, match="step 100 was saved after step 200"):
        assert Run(once, "copy").keep_last(1) == []


def test_a_failed_background_save_by_url_is_logged(once: Objects, capfd: pytest.CaptureFixture[str]) -> None:
    save(once, "step-1")
    script = "import sys, torch.distributed.checkpoint as dcp; dcp.async_save({'a': 1}, checkpoint_id=sys.argv[1])"
    run_python(script, f"quarry://{once.name}/step-1")
    assert "failed: [Errno 17] the checkpoint is complete" in capfd.readouterr().err


def test_listings_warn_of_an_expired_object(fs: AbstractFileSystem, once: Objects) -> None:
    once.put("gone", b"bytes", upload="manual", ttl=0.1)
    eventually(lambda: once.stat("gone").state == "expired")
    for listing in (lambda: fs.ls(once.name), lambda: fs.find(once.name), lambda: list(once.list())):
        with pytest.warns(RuntimeWarning, match="gone has expired"):
            listing()
    assert "gone has expired" in quarry(f"ls quarry://{once.name}/")


def test_a_recursive_copy_takes_the_object_that_is_named_like_its_folder(client: Client, tmp_path: Path) -> None:
    objects = client.create_objects(uuid.uuid4().hex, origin=None)
    objects.put_many({"m": b"file", "m/x": b"below"})
    url = f"quarry://{objects.name}"
    quarry(f"cp -r {url}/m {url}/both")
    quarry(f"cp -r {url}/m/ {url}/folder")
    assert list(objects.list()) == ["both", "both/x", "folder/x", "m", "m/x"]
    assert "a folder has the same name" in quarry(f"mv -r {url}/m {tmp_path}/out", 1)
    assert (objects.get("m"), (tmp_path / "out/x").read_bytes()) == (b"file", b"below")


def test_the_folders_of_s3_tools_go_with_their_files(
    fs: AbstractFileSystem, once: Objects, cluster: LocalCluster
) -> None:
    keys = {"aws_access_key_id": cluster.gateway.access_key, "aws_secret_access_key": cluster.gateway.secret_key}
    s3 = boto3.client("s3", "us-east-1", endpoint_url=cluster.gateway.endpoint, **keys)
    for key in ("a/", "a/b/", "a/x", "ab/", "empty/", "glob/", "glob/x", "moved/", "moved/x", "rmdir/"):
        s3.put_object(Bucket=once.name, Key=key)
    for path in ("a", "empty", "gl*"):
        fs.rm(f"{once.name}/{path}", recursive=True)
    fs.mv(f"{once.name}/moved", f"{once.name}/z", recursive=True)
    fs.rmdir(f"{once.name}/rmdir")
    assert [it["Key"] for it in s3.list_objects_v2(Bucket=once.name)["Contents"]] == ["ab/", "z/x"]


@pytest.mark.parametrize("layout", ["ranks", "step-100/model", "global_step100", "final", "", "file"])
def test_a_finished_save_in_another_layout_is_not_a_new_run(once: Objects, layout: str) -> None:
    run, url = Run(once, "run"), f"quarry://{once.name}/run"
    dcp.save({"a": 1}, checkpoint_id=f"{url}/pretrained")
    once.put("run/step-7/__0_0.distcp", b"unfinished")
    assert load_latest({}, run) is None
    quarry(f"checkpoint ls --latest {url}", 3)

    if layout == "ranks":
        dcp.save({"a": 1}, checkpoint_id=f"{url}/step-100", use_collectives=False)
    elif layout == "file":
        once.put("run/checkpoint-100/model.safetensors", b"weights")
    else:
        dcp.save({"a": 1}, checkpoint_id=f"{url}/{layout}".rstrip("/"))
    with pytest.raises(qs.LostError, match="layout"):
        load_latest({}, run)
    with pytest.warns(RuntimeWarning, match="layout"):
        assert load_latest({}, run, strict=False) is None
    assert "layout" in quarry(f"checkpoint ls --latest {url}", 1)


def test_a_prune_keeps_other_runs_and_the_files_of_other_programs(
    once: Objects, client: Client, cluster: LocalCluster
) -> None:
    for folder in ("step-1", "step-1/tuned/step-5", "step-2"):
        save(once, folder, wait_for_origin=True)
    once.put("step-1/eval.json", b"ours", wait_for_origin=True)
    client.clear_namespace(once.name)
    folder = cluster.origin_folder / once.name / "step-1"
    write(folder / "notes.txt")
    with pytest.warns(RuntimeWarning, match="another program or run stay in step-1: 3 in all"):
        assert Run(once).keep_last(1, include_origin_only=True) == [1]
    left = sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())
    assert left == ["notes.txt", "tuned/step-5/.metadata", "tuned/step-5/model.pt"]


@pytest.mark.parametrize("call", ["rewind", "delete", "fs.rm", "fs.mv", "fs.put", "rm", "mv", "cp", "sync"])
def test_a_call_that_leaves_only_expiring_checkpoints_says_so(
    fs: AbstractFileSystem, mutable: Objects, tmp_path: Path, call: str
) -> None:
    save(mutable, "run/step-1", upload="never", ttl=3600)
    save(mutable, "run/step-2", wait_for_origin=True)
    run, url, file = Run(mutable, "run"), f"quarry://{mutable.name}/run", write(tmp_path / "model.pt")
    calls = {
        "rewind": lambda: run.rewind(1),
        "delete": lambda: run.delete(2),
        "fs.rm": lambda: fs.rm(f"{url}/step-2", recursive=True),
        "fs.mv": lambda: fs.mv(f"{url}/step-2", f"{url}-archive", recursive=True),
        "fs.put": lambda: fs.put(str(file), f"{url}/step-2/model.pt"),
        "rm": lambda: quarry(f"rm -r {url}/step-2"),
        "mv": lambda: quarry(f"mv -r {url}/step-2 {url}-archive"),
        "cp": lambda: quarry(f"cp {file} {url}/step-2/"),
        "sync": lambda: quarry(f"sync --delete --yes --exclude step-1 {tmp_path} {url}"),
    }
    with warnings.catch_warnings(record=True, action="always") as caught:
        said = f"{calls[call]()} {[str(it.message) for it in caught]}"
    assert f"leaves the run {url} without a checkpoint that outlasts its TTL" in said
    assert quarry(f"rm -r {url}") == ""


def test_the_marker_of_a_step_that_expires_ends_before_its_parts(fs: AbstractFileSystem, client: Client) -> None:
    objects = client.create_objects(uuid.uuid4().hex, origin=None, ttl=3600)
    url = f"quarry://{objects.name}"
    dcp.save({"a": 1}, checkpoint_id=f"{url}/step-1")
    fs.copy(f"{url}/step-1", f"{url}/step-2", recursive=True)
    quarry(f"cp -r {url}/step-1 {url}/step-3")
    for step in (1, 2, 3):
        marker, shard = objects.scan(f"step-{step}/")
        assert marker.ttl < shard.ttl


def test_a_move_warns_if_only_the_copy_expires(fs: AbstractFileSystem, once: Objects) -> None:
    once.put_many({"a": b"lasts", "b": b"lasts"}, upload="never")
    url = f"quarry://{once.name}"
    with pytest.warns(RuntimeWarning, match="will be gone when its TTL ends"):
        fs.mv(f"{url}/a", f"{url}/c", upload="never", ttl=3600)
    assert "will be gone when its TTL ends" in quarry(f"mv {url}/b {url}/d --upload never --ttl 1h")


def test_a_sync_deletes_the_origins_last_checkpoint_only_after_the_next_has_arrived(
    client: Client, cluster: LocalCluster, tmp_path: Path
) -> None:
    objects = client.create_objects(uuid.uuid4().hex, upload_rate=1 << 20)
    save(objects, "step-1", wait_for_origin=True)
    write(tmp_path / "step-2/model.pt", payload(0, 3 << 20))
    write(tmp_path / "step-2/.metadata", b"done")
    quarry(f"sync --delete {tmp_path} quarry://{objects.name}")
    assert [it.parent.name for it in (cluster.origin_folder / objects.name).glob("*/.metadata")] == ["step-2"]


def test_milestones_stay_after_any_tool_has_copied_the_run_through_a_disk(
    fs: AbstractFileSystem, once: Objects, cluster: LocalCluster, tmp_path: Path
) -> None:
    run = Run(once, "run")
    for step in (1, 2, 3, 4):
        dcp.save({"step": step}, storage_writer=QuarryWriter(run, step, persist_every=2))
    dcp.save({"step": 5}, storage_writer=QuarryWriter(run, 5))
    dcp.save({"step": 6}, storage_writer=QuarryWriter(run, 6))
    for step in (2, 3, 4, 5, 6):
        run.persist(step, 120)
    shutil.copytree(cluster.origin_folder / once.name / "run", tmp_path / "run")
    fs.put(f"{tmp_path}/run/", f"{once.name}/copy/", recursive=True)
    once.persist(list(once.list("copy/")), 120)
    assert Run(once, "copy").keep_last(1) == [5]
    assert Run(once, "copy").keep_last(1, keep_every=0) == [2, 3, 4]
    assert {key.split("/")[1] for key in once.list("copy/")} == {"step-6"}


@pytest.mark.parametrize("call", ["cp", "sync", "get"])
def test_a_download_keeps_the_marks_that_only_user_metadata_has(
    fs: AbstractFileSystem, client: Client, tmp_path: Path, call: str
) -> None:
    objects = client.create_objects(uuid.uuid4().hex, origin=None)
    for step, metadata in enumerate([{"milestone": "true"}, {}, {}, {"best_step": "2"}]):
        save(objects, f"run/step-{step}", metadata=metadata)
    url = f"quarry://{objects.name}"
    if call == "get":
        fs.get(f"{url}/run/", f"{tmp_path}/", recursive=True)
    else:
        for _ in range(2):
            quarry(f"{'cp -r -T' if call == 'cp' else 'sync --delete'} {url}/run {tmp_path}")
    quarry(f"sync {tmp_path} {url}/copy")
    assert [Run(objects, it).keep_last(1) for it in ("run", "copy")] == [[1], [1]]


@pytest.mark.parametrize("name", ["commit_success.txt", "_CHECKPOINT_METADATA"])
def test_a_run_of_orbax_is_not_new(once: Objects, name: str) -> None:
    once.put_many({"100/state/d/0": b"weights", f"200.orbax-checkpoint-tmp/{name}": b""})
    quarry(f"checkpoint ls --latest quarry://{once.name}", 3)
    once.put(f"100/{name}", b"")
    assert f"100/{name} shows a finished save" in quarry(f"checkpoint ls --latest quarry://{once.name}", 1)


def test_a_prune_keeps_another_programs_shard_that_no_marker_names(once: Objects, cluster: LocalCluster) -> None:
    for step in (1, 3):
        save(once, f"step-{step}", wait_for_origin=True)
    shards = [write(cluster.origin_folder / once.name / f"step-{step}/__0_0.distcp") for step in (1, 2)]
    with pytest.warns(RuntimeWarning, match="another program or run stay in step-1"):
        assert Run(once).keep_last(1, include_origin_only=True, grace=0) == [1]
    assert all(it.exists() for it in shards)


def test_a_marker_is_not_copied_beside_another_part_with_the_same_crc(once: Objects) -> None:
    save(once, "a/step-1", bytes(5))
    # These bytes are the polynomial of CRC-32C.
    twin = once.put("b/step-1/model.pt", bytes.fromhex("f176ec0501"))
    assert twin.crc32c == once.stat("a/step-1/model.pt").crc32c
    said = quarry(f"sync --exclude model.pt quarry://{once.name}/a quarry://{once.name}/b", 1)
    assert "has other bytes in the destination" in said
    assert once.stat("b/step-1/.metadata") is None


def test_a_namespace_whose_origin_overlaps_another_is_refused(client: Client, once: Objects) -> None:
    cause = f'overlaps {once.origin} of the namespace "{once.name}"'
    assert quarry(f"namespace create {once.name}-a --origin {once.origin}-a") == ""
    assert cause in quarry(f"namespace create {once.name}-b --origin {once.origin}/b", 1)
    with pytest.raises(qs.InvalidArgumentError, match=cause):
        client.create_objects(f"{once.name}-b", origin=once.origin)
    client.delete_namespace(f"{once.name}-a")
    client.create_objects(f"{once.name}-b", origin=f"{once.origin}-a")
