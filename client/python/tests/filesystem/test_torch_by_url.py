"""`torch.distributed.checkpoint` with nothing but a `quarry://` URL."""

import os
import pickle
import pickletools
import uuid
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import fsspec
import pytest
import torch
import torch.distributed.checkpoint as dcp
from fsspec import AbstractFileSystem
from torch.distributed.checkpoint.fsspec_filesystem import FsspecWriter

from quarry_store import Client, InvalidArgumentError, LocalCluster, Objects, Run
from quarry_store._checkpoints.by_url import _names
from quarry_store._core.calls import Steps
from quarry_store._native import Rules
from quarry_store._objects.entry import Entry
from quarry_store.dcp import QuarryReader, QuarryWriter
from support import eventually, payload, run_python

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

SAVE = "save-0123456789abcdef"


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
    # A save of two ranks has died before its rename, and a copy after its first shard.
    leftovers = [f"__0_0.{SAVE}.distcp", f"__1_0.{SAVE}.distcp", ".metadata.tmp", "__2_0.distcp"]
    fs.pipe({f"{url}/{name}": b"leftover" for name in leftovers})
    assert {stat.state for stat in objects.scan()} == {"manual", "never"}
    # The save's shards give up their room before the next one writes.
    with pytest.raises(dcp.CheckpointException, match="the rank fails"):
        dcp.save(state(1), checkpoint_id=url, planner=Failing())
    assert [stat.key for stat in objects.scan() if stat.size] == ["step-1/.metadata.tmp", "step-1/__2_0.distcp"]

    dcp.save(state(1), checkpoint_id=url)
    [(shard, _)] = objects.named_by("step-1/.metadata")
    assert list(objects.list()) == ["step-1/.metadata", shard]
    versions = {stat.key: stat.version for stat in objects.scan()}
    with pytest.raises(dcp.CheckpointException, match="the checkpoint is complete"):
        dcp.save(state(2), checkpoint_id=url)
    with pytest.raises(PermissionError, match="complete checkpoint"):
        fs.rm(f"{objects.name}/{shard}")
    assert {stat.key: stat.version for stat in objects.scan()} == versions
    assert loaded_seed(url) == 1

    folder = cluster.origin_folder / objects.name / "step-1"
    eventually((folder / ".metadata").exists)
    assert loaded_seed(folder) == 1
    assert sorted(file.name for file in folder.iterdir()) == [".metadata", Path(shard).name]


class Failing(dcp.DefaultSavePlanner):
    def resolve_data(self, item: dcp.WriteItem) -> object:
        if item.index.fqn == "weights":
            raise LookupError("the rank fails")
        return super().resolve_data(item)


def save_in_two_files(seed: int, url: str, **options: Any) -> None:
    writer = FsspecWriter(url, thread_count=2, **options.pop("storage", {}))
    dcp.save(state(seed), storage_writer=writer, **options)


@pytest.mark.parametrize("other", ["url", "writer"])
def test_a_slow_save_never_takes_the_shard_of_another_for_its_own(
    fs: AbstractFileSystem, once: Objects, other: str
) -> None:
    url = f"quarry://{once.name}/step-1"
    has_written, may_finish = Event(), Event()

    class Slow(FsspecWriter):
        def finish(self, *arguments: Any, **named: Any) -> None:
            has_written.set()
            assert may_finish.wait(120)
            super().finish(*arguments, **named)

    class Dying(FsspecWriter if other == "url" else QuarryWriter):
        def finish(self, *_: Any, **__: Any) -> None:
            raise LookupError("the coordinator dies")

    with ThreadPoolExecutor(1) as thread:
        slow = thread.submit(dcp.save, state(1), storage_writer=Slow(url))
        assert has_written.wait(120)
        try:
            with pytest.raises(dcp.CheckpointException, match="the coordinator dies"):
                dcp.save(state(2), storage_writer=Dying(url) if other == "url" else Dying(once, "step-1"))
        finally:
            may_finish.set()
        assert "another save has written into" in str(slow.exception())
    assert once.stat("step-1/.metadata") is None
    dcp.save(state(3), checkpoint_id=url)
    assert (loaded_seed(url), len(list(once.list()))) == (3, 2)


def test_a_slow_save_that_may_replace_takes_no_shard_of_one_that_has_overtaken_it(
    fs: AbstractFileSystem, once: Objects
) -> None:
    url = f"quarry://{once.name}/step-1"

    class Overtaken(FsspecWriter):
        def finish(self, *arguments: Any, **named: Any) -> None:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(dcp.save, state(2), checkpoint_id=url).result()
            super().finish(*arguments, **named)

    with pytest.raises(dcp.CheckpointException, match="the save lacks a rank file"):
        dcp.save(state(1), storage_writer=Overtaken(url, replace_checkpoints=True))
    assert loaded_seed(url) == 2


def test_the_shards_of_a_rank_with_its_own_marker_are_no_leftovers(fs: AbstractFileSystem, client: Client) -> None:
    objects = client.create_objects(uuid.uuid4().hex, upload="manual")
    dcp.save(state(1), checkpoint_id=f"quarry://{objects.name}/step-1", use_collectives=False)
    saved = {*objects.list()}
    dcp.save(state(2), storage_writer=QuarryWriter(objects, "step-1"))
    assert saved < {*objects.list()}


@pytest.mark.parametrize("kind", ["once", "mutable"])
def test_after_a_rollback_a_save_replaces_a_later_step_only_once_it_is_whole(
    fs: AbstractFileSystem, cluster: LocalCluster, kind: str, request: pytest.FixtureRequest
) -> None:
    objects: Objects = request.getfixturevalue(kind)
    first, second = (f"quarry://{objects.name}/run/step-{step}" for step in (1, 2))
    save_in_two_files(1, first)
    save_in_two_files(2, second)
    objects.persist("run/step-2/.metadata", 120)

    # Only torchtitan's load is known to be a rollback.
    assert loaded_seed(first) == 1
    with pytest.raises(dcp.CheckpointException, match="the checkpoint is complete"):
        save_in_two_files(9, second)

    # The second rollback finds the shards under the names that the first has given them.
    for old, new in ((2, 3), (3, 4)):
        torchtitan = {"__name__": "torchtitan.components.checkpointer", "load": loaded_seed, "url": first}
        assert eval("load(url)", torchtitan) == 1
        with pytest.raises(dcp.CheckpointException, match="the rank fails"):
            save_in_two_files(9, second, planner=Failing())
        dcp.load(found := state(-1), storage_reader=QuarryReader(objects, "run/step-2"))
        torch.testing.assert_close(found, state(old))
        save_in_two_files(new, second)
        # Neither the loaded step nor one of this job is abandoned.
        for url in (first, second):
            with pytest.raises(dcp.CheckpointException, match="the checkpoint is complete"):
                save_in_two_files(9, url)
        assert loaded_seed(second) == new

    save_in_two_files(5, second, storage={"replace_checkpoints": True})
    objects.persist("run/step-2/.metadata", 120)
    folder = cluster.origin_folder / objects.name / "run/step-2"
    assert (loaded_seed(folder), len(os.listdir(folder)), len(fs.ls(second))) == (5, 3, 3)


@pytest.mark.parametrize(
    ("upload", "storage", "loss"),
    [
        ("manual", {}, "a checkpoint in its origin; persist one"),
        ("manual", {"ttl": 3600}, "a checkpoint that outlasts its TTL"),
        ("auto", {"upload": "never"}, "a checkpoint in its origin; persist one"),
    ],
)
def test_a_save_warns_if_it_replaces_the_last_uploaded_checkpoint_by_a_weaker_one(
    fs: AbstractFileSystem, client: Client, upload: str, storage: dict[str, object], loss: str
) -> None:
    objects = client.create_objects(uuid.uuid4().hex, upload=upload)
    run = f"quarry://{objects.name}/run"
    for step in (1, 2):
        save_in_two_files(step, f"{run}/step-{step}")
        objects.persist(f"run/step-{step}/.metadata", 120)

    # The origin still has step 1.
    storage = storage | {"replace_checkpoints": True}
    with warnings.catch_warnings():
        warnings.simplefilter("error", RuntimeWarning)
        save_in_two_files(3, f"{run}/step-2", storage=storage)

    with pytest.warns(RuntimeWarning, match=f"this leaves the run {run}/? without {loss}"):
        save_in_two_files(4, f"{run}/step-1", storage=storage)
    assert loaded_seed(f"{run}/step-1") == 4


@pytest.mark.parametrize(
    ("settings", "storage", "cause"),
    [
        ({"upload": "manual"}, {}, 'wait_for_origin needs upload="auto"'),
        ({}, {"upload": "never"}, 'wait_for_origin needs upload="auto"'),
        ({"origin": None}, {}, "wait_for_origin needs a namespace with an origin"),
        ({}, {"wait_for_origin": -1}, "InvalidArgumentError"),
    ],
)
def test_a_save_that_cannot_wait_for_the_origin_is_refused_before_it_replaces_a_step(
    fs: AbstractFileSystem, client: Client, settings: dict[str, Any], storage: dict[str, object], cause: str
) -> None:
    objects = client.create_objects(uuid.uuid4().hex, **settings)
    url = f"quarry://{objects.name}/run/step-1"
    save_in_two_files(1, url)
    keys = list(objects.list())

    waiting = {"replace_checkpoints": True, "wait_for_origin": True}
    with pytest.raises(dcp.CheckpointException, match=cause):
        dcp.save(state(2), storage_writer=FsspecWriter(url, **waiting | storage))
    assert (list(objects.list()), loaded_seed(url)) == (keys, 1)

    if objects.origin:
        save_in_two_files(3, url, storage=waiting | {"upload": "auto"})
        assert (objects.stat("run/step-1/.metadata").state, loaded_seed(url)) == ("uploaded", 3)


@pytest.mark.parametrize("protocol", [2, 4, 5])
def test_the_shards_of_a_pickle_are_found_and_renamed_without_running_it(protocol: int) -> None:
    names = ["__0_0.distcp", "__10_0.distcp", "größe.distcp"]
    # These fill several frames, and the large bytes lie between two.
    filler = [bytes(70_000), "/other/a.distcp", "a.distcp.b", *map(str, range(30_000))]
    content = pickle.dumps([*names[:2], *filler, names[2], names[0]], protocol)
    assert _names.parts_in(content) == {*names}
    renamed = Rules.with_files_renamed(content, {names[0]: "new", names[2]: "long" * 99})
    assert pickle.loads(renamed) == ["new", names[1], *filler, "long" * 99, "new"]
    assert Rules.with_files_renamed(content[:-1], {}) is None

    # Python's own implementation refuses an opcode that crosses the end of its frame.
    assert pickle._loads(renamed) == pickle.loads(renamed)
    frames = [sum(code.name == "FRAME" for code, _, _ in pickletools.genops(it)) for it in (content, renamed)]
    assert frames[0] == frames[1]


def test_a_background_save_finishes_after_the_last_statement_of_its_script(
    fs: AbstractFileSystem, once: Objects
) -> None:
    script = """
        import concurrent.futures.thread, sys, time
        import torch, torch.distributed.checkpoint as dcp, quarry_store, quarry_store.dcp
        class Late(dcp.DefaultSavePlanner):
            def set_up_planner(self, state_dict, storage_meta=None, is_coordinator=False):
                while not concurrent.futures.thread._shutdown:
                    time.sleep(0.01)
                super().set_up_planner(state_dict, storage_meta, is_coordinator)
        state = {"weights": torch.full((300, 300), 7), "bias": torch.full((3,), 7), "seed": 7}
        writer = quarry_store.dcp.QuarryWriter(quarry_store.connect(timeout=60).objects(sys.argv[1]), "writer")
        dcp.async_save(state, storage_writer=writer, planner=Late())
        dcp.async_save(state, checkpoint_id=f"quarry://{sys.argv[1]}/url", planner=Late())
    """
    run_python(script, once.name)
    assert [loaded_seed(f"quarry://{once.name}/{name}") for name in ("writer", "url")] == [7, 7]


def test_a_failed_save_leaves_no_metadata(fs: AbstractFileSystem, once: Objects) -> None:
    url = f"quarry://{once.name}/step-1"
    with pytest.raises(dcp.CheckpointException, match="the rank fails"):
        dcp.save(state(1), checkpoint_id=url, planner=Failing())
    with pytest.raises(FileNotFoundError, match="missing rank file"):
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


def test_pruning_never_leaves_a_slow_origin_without_a_checkpoint(
    fs: AbstractFileSystem, client: Client, cluster: LocalCluster
) -> None:
    # Each large step takes minutes at this rate. A rate that is set later reaches the nodes only with a heartbeat.
    objects = client.create_objects(uuid.uuid4().hex, upload_rate=64 << 10)
    run, impatient = Run(objects, "run"), fsspec.filesystem("quarry", prune_timeout=0)
    url = f"quarry://{objects.name}/run"
    dcp.save({"seed": 1}, checkpoint_id=f"{url}/step-1")
    objects.persist("run/step-1/.metadata", 120)
    large = {"weights": torch.frombuffer(bytearray(payload(0, 12 << 20)), dtype=torch.uint8)}
    for step in (2, 3, 4):
        dcp.save(large, checkpoint_id=f"{url}/step-{step}")
    for step in (1, 2):
        with pytest.raises(OSError, match="until the origin has a later one"):
            impatient.rm(f"{url}/step-{step}", recursive=True)
    impatient.rm(f"{url}/step-3", recursive=True)
    assert [it.step for it in run.steps() if it.state == "complete"] == [1, 2, 4]
    first = {"seed": -1}
    dcp.load(first, checkpoint_id=cluster.origin_folder / objects.name / "run/step-1")
    assert first == {"seed": 1}

    client.set_namespace(objects.name, upload_rate=None)
    dcp.save(state(5), checkpoint_id=f"{url}/step-5")
    fs.rm(f"{url}/step-1", recursive=True)
    assert any(it.in_origin for it in run.steps())
    fs.rm(url, recursive=True)
    assert not fs.exists(url)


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
        with pytest.raises(OSError, match="rank files stay"):
            fs.rm(f"{once.name}/step-1", recursive=True)
    assert [Path(key).suffix for key in once.list(cluster_only=True)] == [".distcp"]


TORCH, TORCHTITAN, SCRIPT = "torch.distributed.checkpoint.filesystem", "torchtitan.components.checkpointer", "script"


def call_from(module: str, call: Callable[[], Any]) -> Any:
    return eval("call()", {"__name__": module, "call": call})


@pytest.mark.parametrize(
    ("options", "module", "is_save"),
    [
        ({}, TORCH, True),
        ({}, SCRIPT, False),
        ({"caller": "other"}, TORCH, False),
        ({"caller": "torch"}, SCRIPT, True),
        ({"caller": "torchtitan"}, SCRIPT, True),
    ],
)
def test_the_option_caller_overrides_the_detection_of_torch(
    fs: AbstractFileSystem,
    once: Objects,
    caplog: pytest.LogCaptureFixture,
    options: dict[str, str],
    module: str,
    is_save: bool,
) -> None:
    chosen = pickle.loads(pickle.dumps(fsspec.filesystem("quarry", replace_checkpoints=True, **options)))
    url = f"quarry://{once.name}/step-1"
    # Only a save deletes the leftover of a rank that the job does not have.
    fs.pipe(f"{url}/__1_0.{SAVE}.distcp", b"leftover")
    call_from(module, lambda: chosen.makedirs(url))
    assert fs.exists(f"{url}/__1_0.{SAVE}.distcp") != is_save

    # Only a save may replace a checkpoint.
    dcp.save(state(1), checkpoint_id=url)
    with ThreadPoolExecutor(1) as thread:
        write = thread.submit(call_from, module, lambda: chosen.open(f"{url}/__0_0.distcp", "wb").discard())
        failure = thread.submit(call_from, module, lambda: chosen.makedirs("no-such-namespace/step-1"))
    if is_save:
        write.result()
    else:
        assert "the checkpoint is complete" in str(write.exception())

    # Only a save logs its failure in the background.
    assert isinstance(failure.exception(), FileNotFoundError)
    assert ("The save of no-such-namespace/step-1 failed" in caplog.text) == is_save


@pytest.mark.parametrize(
    ("caller", "module", "is_torchtitan"),
    [
        ("detect", TORCHTITAN, True),
        ("detect", SCRIPT, False),
        ("other", TORCHTITAN, False),
        ("torch", TORCHTITAN, False),
        ("torchtitan", SCRIPT, True),
    ],
)
def test_the_option_caller_overrides_the_detection_of_torchtitan(
    fs: AbstractFileSystem,
    once: Objects,
    monkeypatch: pytest.MonkeyPatch,
    caller: str,
    module: str,
    is_torchtitan: bool,
) -> None:
    first, second = (f"quarry://{once.name}/run/step-{step}" for step in (1, 2))
    save_in_two_files(1, first, storage={"caller": caller})
    save_in_two_files(2, second)
    once.persist("run/step-2/.metadata", 120)
    with monkeypatch.context() as patch:
        patch.setitem(
            fsspec.config.conf, "quarry", {"timeout": 60, "caller": caller, "cluster_only": True, "prune_timeout": 7}
        )
        chosen, _ = call_from(module, lambda: fsspec.url_to_fs(first))
        assert call_from(module, lambda: loaded_seed(first)) == 1

    if is_torchtitan:
        assert (chosen._cluster_only, chosen._prune_timeout) == (False, 0)
        save_in_two_files(3, second)
        assert loaded_seed(second) == 3
    else:
        assert (chosen._cluster_only, chosen._prune_timeout) == (True, 7)
        with pytest.raises(dcp.CheckpointException, match="the checkpoint is complete"):
            save_in_two_files(3, second)


def test_a_process_without_torch_deletes_no_shards_in_its_name(fs: AbstractFileSystem, once: Objects) -> None:
    fs.pipe(f"{once.name}/step-1/__1_0.{SAVE}.distcp", b"another rank's")
    script = "import fsspec, sys; fsspec.filesystem('quarry', caller='torch').makedirs(sys.argv[1])"
    run_python(script, f"{once.name}/step-1")
    assert list(once.list()) == [f"step-1/__1_0.{SAVE}.distcp"]


def test_an_unknown_caller_is_refused() -> None:
    with pytest.raises(InvalidArgumentError, match="one of detect, torch, torchtitan, other, found 'pytorch'"):
        fsspec.filesystem("quarry", caller="pytorch")
