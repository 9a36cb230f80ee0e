"""Trainers without `.metadata` save, move a pointer, and delete the old save. The origin must keep a checkpoint."""

import ctypes
import os
import struct
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import fsspec
import pytest
import zarr
from fsspec import AbstractFileSystem
from pyarrow.fs import FSSpecHandler, PyFileSystem
from test_rules import quarry, save, write

from quarry_store import Client, LocalCluster, Objects
from quarry_store._cluster.local import find_command
from support import MIB, eventually, payload

pytestmark = [pytest.mark.usefixtures("fs"), pytest.mark.filterwarnings("error::RuntimeWarning")]

STALLED = bytes(16 * MIB)
"""Its upload takes minutes in the namespace `slow`, unless a test lifts the limit."""


@pytest.fixture
def slow(client: Client) -> Iterator[Objects]:
    objects = client.create_objects(uuid.uuid4().hex, overwrite=True, upload_rate=64 << 10)
    objects.put("run/1.ckpt", b"old", wait_for_origin=True)
    yield objects
    client.set_namespace(objects.name, upload_rate=None)


@contextmanager
def changes(root: Path, folders: list[str]) -> Iterator[list[str]]:
    """Collects `+FILE` and `-FILE` for every change in `folders`, in the order in which the kernel has made them."""
    moved_to, created, gone, is_folder = 0x80, 0x100, 0x240, 0x4000_0000
    libc, seen, watches = ctypes.CDLL(None), [], {}
    with open(libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC), "rb", buffering=0) as queue:
        for folder in folders:
            (root / folder).mkdir(parents=True, exist_ok=True)
            watches[libc.inotify_add_watch(queue.fileno(), bytes(root / folder), moved_to | created | gone)] = folder
        yield seen
        events = queue.read(MIB)
    while events:
        watch, mask, _, length = struct.unpack_from("iIII", events)
        name, events = events[16 : 16 + length].rstrip(b"\0").decode(), events[16 + length :]
        if name and not mask & is_folder:
            seen.append(f"{'-' if mask & gone else '+'}{Path(watches[watch], name)}")


@pytest.mark.parametrize(
    ("pointer", "expected"),
    [
        ("latest", "+1/a +latest +2/a +latest -1/a"),
        ("current", "+2/a +current -1/a"),
        ("{}/commit_success.txt", "+1/a +1/commit_success.txt +2/a +2/commit_success.txt -1/commit_success.txt -1/a"),
    ],
)
def test_a_sync_changes_the_origin_in_the_order_of_the_trainer(
    client: Client, cluster: LocalCluster, tmp_path: Path, pointer: str, expected: str
) -> None:
    objects = client.create_objects(uuid.uuid4().hex, overwrite=True, upload_rate=4 * MIB)
    objects.put("outside", b"", wait_for_origin=True)
    with changes(cluster.origin_folder / objects.name / "run", ["", "1", "2"]) as seen:
        for step in (1, 2):
            write(tmp_path / f"{step}/{step}/a", payload(step, 2 * MIB))
            write(tmp_path / f"{step}/{pointer.format(step)}", b"%d" % step)
            quarry(f"sync --delete {tmp_path}/{step} quarry://{objects.name}/run")
            objects.persist(list(objects.list()), 120)
    assert " ".join(seen).endswith(expected)


def test_a_repeated_sync_waits_for_the_weights_of_the_interrupted_one_and_says_so(
    slow: Objects, client: Client, cluster: LocalCluster, tmp_path: Path
) -> None:
    slow.put("run/current", b"1", wait_for_origin=True)
    write(tmp_path / "2.ckpt", STALLED)
    write(tmp_path / "current", b"2")
    line = f"sync --delete {tmp_path} quarry://{slow.name}/run"
    for _ in range(2):
        with subprocess.Popen([find_command(), *line.split(), "--timeout=60s"], stderr=subprocess.PIPE) as sync:
            notice = sync.stderr.readline()
            sync.terminate()
        assert b"waiting: the origin still lacks run/2.ckpt" in notice
        assert slow.get_many(["run/current", "run/1.ckpt"]) == [b"1", b"old"]
    client.set_namespace(slow.name, upload_rate=None)
    quarry(line)
    stored = {it.name: it.read_bytes() for it in (cluster.origin_folder / slow.name / "run").iterdir()}
    assert stored == {"2.ckpt": STALLED, "current": b"2"}


def test_a_sync_does_not_wait_for_what_it_replaces_or_only_adds(slow: Objects, tmp_path: Path) -> None:
    for data in (STALLED, b"new" + STALLED):
        write(tmp_path / "last.ckpt", data)
        assert quarry(f"sync --delete {tmp_path} quarry://{slow.name}/other") == ""


def test_a_sync_deletes_the_shards_of_a_replaced_step_after_the_new_marker_has_arrived(
    slow: Objects, cluster: LocalCluster, tmp_path: Path
) -> None:
    slow.put("steps/step-1/__0_0.old.distcp", b"old", wait_for_origin=True)
    slow.put("steps/step-1/.metadata", b"old", wait_for_origin=True)
    write(tmp_path / "step-1/__0_0.new.distcp", b"new")
    write(tmp_path / "step-1/.metadata", bytes(128 << 10))
    with changes(cluster.origin_folder / slow.name / "steps", ["step-1"]) as seen:
        quarry(f"sync --delete {tmp_path} quarry://{slow.name}/steps")
    assert seen == ["+step-1/__0_0.new.distcp", "+step-1/.metadata", "-step-1/__0_0.old.distcp"]


def test_a_pointer_stays_if_another_copy_fails(mutable: Objects, tmp_path: Path) -> None:
    mutable.put("latest", b"1")
    write(tmp_path / "latest", b"2")
    (tmp_path / "weights").symlink_to("nowhere")
    assert "nothing is deleted" in quarry(f"sync --delete {tmp_path} quarry://{mutable.name}", 1)
    assert mutable.get("latest") == b"1"


def put_failing(objects: Objects, key: str) -> None:
    """Puts a marker whose upload fails, because its part is gone."""
    part = objects.put("part", b"", upload="manual")
    objects.delete("part")
    objects.put(key, b"new", after=[part])
    eventually(lambda: objects.stat(key).state == "failed")


def test_a_failed_upload_keeps_the_origins_checkpoint_from_every_delete(
    fs: AbstractFileSystem, slow: Objects, cluster: LocalCluster, tmp_path: Path
) -> None:
    put_failing(slow, "run/2.ckpt")
    url = f"quarry://{slow.name}/run"
    for line in (f"sync --delete --yes --exclude 2.ckpt {tmp_path} {url}", f"rm -r {url}/1.ckpt"):
        assert "nothing is deleted: the origin still lacks run/2.ckpt (failed)" in quarry(line, 6)
    with pytest.warns(RuntimeWarning, match=r"run/1.ckpt stays.*2.ckpt \(failed\)"):
        fs.rm(f"{url}/1.ckpt", recursive=True)

    # The origin loses nothing with a save that it has refused, so the rotation goes on.
    put_failing(slow, "run/3.ckpt")
    fs.rm(f"{url}/2.ckpt", recursive=True)
    assert list(slow.list()) == ["run/1.ckpt", "run/3.ckpt"]

    put_failing(slow, "run/1.ckpt")
    quarry(f"rm -r {url}/1.ckpt", 6)
    assert (cluster.origin_folder / slow.name / "run/1.ckpt").read_bytes() == b"old"


@pytest.mark.parametrize("library", ["zarr", "pyarrow"])
def test_an_overwrite_fails_if_its_old_files_must_stay(fs: AbstractFileSystem, slow: Objects, library: str) -> None:
    slow.put("run/data/old/0", b"old", wait_for_origin=True)
    put_failing(slow, "run/data/2.ckpt")
    path = f"{slow.name}/run/data/old"
    overwrites = {
        "zarr": lambda: zarr.create_array(
            f"quarry://{path}", shape=1, dtype="i1", overwrite=True, storage_options=fs.storage_options
        ),
        "pyarrow": lambda: PyFileSystem(FSSpecHandler(fs)).delete_dir(path),
    }
    with pytest.raises(OSError, match="nothing is deleted"):
        overwrites[library]()


@pytest.mark.parametrize("names", [("{}.ckpt",), ("step-{}/a.distcp", "step-{}/.metadata")], ids=["files", "steps"])
def test_an_upload_in_conflict_keeps_the_origins_checkpoint_from_rm(
    once: Objects, cluster: LocalCluster, names: tuple[str, ...]
) -> None:
    old, new = ([name.format(step) for name in names] for step in (1, 2))
    for key in old:
        once.put(key, b"old", wait_for_origin=True)
    for key in new:
        once.put(key, b"new", upload="manual")
    write(cluster.origin_folder / once.name / new[-1], b"theirs")
    quarry(f"persist -n {once.name} {' '.join(new)}", 4)
    assert "nothing is deleted" in quarry(f"rm -r quarry://{once.name}/{old[0].split('/')[0]}", 6)
    assert all((cluster.origin_folder / once.name / key).exists() for key in old)


def test_a_copy_over_a_step_leaves_it_whole_while_the_origin_is_away(
    mutable: Objects, cluster: LocalCluster, tmp_path: Path
) -> None:
    names = ["step-1/a.distcp", "step-1/.metadata"]
    for name in names:
        mutable.put(name, b"old", wait_for_origin=True)
        write(tmp_path / name, b"new")
    origin = cluster.origin_folder / mutable.name
    away = origin.rename(origin.with_suffix(".away"))
    try:
        assert "stays" in quarry(f"cp -r -T {tmp_path}/step-1 quarry://{mutable.name}/step-1", 6, timeout=4)
        assert mutable.get_many(names) == [b"old", b"old"]
    finally:
        away.rename(origin)


def test_the_command_keeps_a_step_whose_successor_has_failed(once: Objects) -> None:
    save(once, "step-1", wait_for_origin=True)
    # A folder of the origin cannot hold a file below another one.
    once.put("step-2", b"", wait_for_origin=True)
    save(once, "step-2")
    assert "nothing is deleted: the checkpoint step-1 stays" in quarry(f"rm -r quarry://{once.name}/step-1", 6)
    assert once.stat("step-1/.metadata").state == "uploaded"


@pytest.mark.parametrize("ending", ["uploaded", "replaced"])
def test_rm_waits_for_the_versions_that_were_due_when_it_began(
    fs: AbstractFileSystem, slow: Objects, client: Client, caplog: pytest.LogCaptureFixture, ending: str
) -> None:
    slow.put("run/2.ckpt", STALLED)
    with ThreadPoolExecutor(1) as thread:
        removal = thread.submit(fs.rm, f"{slow.name}/run/1.ckpt", recursive=True)
        eventually(lambda: "the origin still lacks run/2.ckpt" in caplog.text)
        assert slow.get("run/1.ckpt") == b"old"
        if ending == "uploaded":
            client.set_namespace(slow.name, upload_rate=None)
        else:
            slow.put("run/2.ckpt", STALLED)
        removal.result()
    assert [(it.key, it.state == "uploaded") for it in slow.scan()] == [("run/2.ckpt", ending == "uploaded")]


def test_the_command_waits_for_the_successor_of_a_step(client: Client) -> None:
    objects = client.create_objects(uuid.uuid4().hex, upload_rate=2 * MIB)
    save(objects, "step-1", wait_for_origin=True)
    save(objects, "step-2", bytes(3 * MIB))
    assert "leaves the run" not in quarry(f"rm -r quarry://{objects.name}/step-1")
    assert objects.stat("step-2/.metadata").state == "uploaded"


def test_only_no_wait_deletes_before_the_upload(slow: Objects, tmp_path: Path) -> None:
    slow.put_many({"run/a": b"", "run/b": b""}, wait_for_origin=True)
    slow.put("run/2.ckpt", STALLED)
    url, lack = f"quarry://{slow.name}/run", "the origin still lacks run/2.ckpt"
    assert lack in quarry(f"rm -r --no-wait {url}/a")
    with pytest.warns(RuntimeWarning, match=lack):
        fsspec.filesystem("quarry", prune_timeout=0).rm(f"{url}/b", recursive=True)
    assert slow.get_many(["run/a", "run/b"]) == [None, b""]
    write(tmp_path / "latest")
    assert lack in quarry(f"sync --delete --no-wait --exclude 2.ckpt {tmp_path} {url}")
    assert list(slow.list()) == ["run/2.ckpt", "run/latest"]


def test_rm_waits_only_if_an_upload_may_replace_its_target_in_the_origin(fs: AbstractFileSystem, slow: Objects) -> None:
    slow.put_many({"run/scratch/a": b"", "other/manual": b""}, upload="manual")
    slow.put_many({"other/a": b"", "run/2.ckpt": STALLED})
    fsspec.filesystem("quarry", cluster_only=True).rm(f"{slow.name}/run/1.ckpt", recursive=True)
    for path in ("run/scratch", "other/a"):
        fs.rm(f"{slow.name}/{path}", recursive=True)
    assert slow.stat("run/2.ckpt").state != "uploaded"
    assert quarry(f"rm -r quarry://{slow.name}/run") == ""
    assert [(it.key, it.state) for it in slow.scan()] == [("other/manual", "manual")]
