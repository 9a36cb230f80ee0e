"""Saves and copies over a step that they can see."""

import os
from contextlib import closing
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.fsspec_filesystem import FsspecWriter

from losses.world import SLOW_BYTES_PER_SECOND, TIMEOUT, CommandError, Site, Space, World
from quarry_store import QuarryError
from quarry_store._checkpoints.by_url import _rules
from quarry_store.dcp import QuarryReader, QuarryWriter
from support import eventually

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore:the origin of .* is unreachable")

_STEP = "a/run/step-1"
_MARKER = "run/step-1/.metadata"


def save(writer: dcp.StorageWriter, weight: int, ballast: int = 1) -> None:
    state = {"weight": torch.tensor(weight), "ballast": torch.zeros(ballast, dtype=torch.uint8)}
    dcp.save(state, storage_writer=writer, no_dist=True)


def by_url(world: World, path: str) -> FsspecWriter:
    return FsspecWriter(world.url(path), replace_checkpoints=True, **world.fs_options)


def weight(reader: dcp.StorageReader) -> int:
    dcp.load(state := {"weight": torch.tensor(-1)}, storage_reader=reader, no_dist=True)
    return int(state["weight"])


def weights(world: World) -> tuple[int, int]:
    """What the cluster and the origin load."""
    return weight(QuarryReader(world.run("a/run"), 1)), weight(dcp.FileSystemReader(world.home(_STEP)))


@pytest.mark.filterwarnings("error:this leaves the run")
@pytest.mark.parametrize("space", [Space("x", overwrite=True, slow=True), Space("x", slow=True)])
@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_the_origin_keeps_a_replaced_step_until_it_has_the_new_save(
    site: Site, monkeypatch: pytest.MonkeyPatch, space: Space, is_rebuilt: bool
) -> None:
    monkeypatch.setattr(_rules, "FOREGROUND_WAIT", 0)
    with closing(World(site, space, Space())) as world:
        save(QuarryWriter(world.run("a/run"), 1, persist_every=2), 1)
        world.run("a/run").persist(1, TIMEOUT)
        old = set(os.listdir(world.home(_STEP)))
        if is_rebuilt:
            site.client.clear_namespace(world.objects("a").name)

        # This takes minutes to upload.
        save(by_url(world, _STEP), 2, 200 * SLOW_BYTES_PER_SECOND)
        assert weights(world) == (2, 1)
        assert ".milestone" in old <= set(os.listdir(world.home(_STEP)))

        site.client.set_namespace(world.objects("a").name, upload_rate=None)
        save(by_url(world, _STEP), 3)
        eventually(lambda: len(os.listdir(world.home(_STEP))) == 2 and not _rules._background, TIMEOUT)
        assert weights(world) == (3, 3)


def test_a_step_that_is_replaced_without_an_upload_stays_in_the_origin(site: Site) -> None:
    with closing(World(site, Space("x", overwrite=True, manual=True), Space())) as world:
        save(by_url(world, _STEP), 1)
        world.run("a/run").persist(1, TIMEOUT)
        with pytest.warns(RuntimeWarning, match="persist one"):
            save(by_url(world, _STEP), 2)
        assert weights(world) == (2, 1)
        world.run("a/run").persist(1, TIMEOUT)
        assert weights(world) == (2, 2)


@pytest.mark.parametrize("via", ["command", "fsspec"])
def test_a_copy_over_a_step_deletes_the_files_of_the_old_save_and_no_others(site: Site, via: str) -> None:
    def copy(source: str) -> None:
        if via == "command":
            world.quarry("cp", "-r", "-T", world.url(source), world.url(_STEP))
        else:
            world.fs.copy(f"{world.url(source)}/", f"{world.url(_STEP)}/", recursive=True)

    with closing(World(site, Space("x", overwrite=True), Space())) as world:
        objects, run = world.objects("a"), world.run("a/run")
        save(QuarryWriter(run, 1, persist_every=2), 1)
        world.quarry("cp", "-r", "-T", world.url(_STEP), world.url("b/same"))
        with pytest.raises(CommandError, match=f"quarry checkpoint persist {world.url('a/run')} 1 uploads"):
            world.quarry("persist", world.url(f"a/{_MARKER}"))
        run.persist(1, TIMEOUT)
        copy("b/same")
        assert objects.stat("run/step-1/.milestone")

        objects.put("run/step-1/eval.json", b"{}", wait_for_origin=TIMEOUT)
        borrowed = objects.put("run/step-1/frozen.distcp", b"shared", wait_for_origin=TIMEOUT)
        objects.put("run/step-2/.metadata", b"incremental", after=[borrowed])
        Path(world.home(f"{_STEP}/foreign.distcp")).write_bytes(b"another program's")
        save(by_url(world, "b/new"), 2)
        copy("b/new")
        new = {key.removeprefix("new/") for key in world.objects("b").list("new/")}
        expected = new | {"eval.json", "frozen.distcp", "foreign.distcp"}
        eventually(lambda: set(os.listdir(world.home(_STEP))) == expected, TIMEOUT)
        assert weights(world) == (2, 2)


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_a_put_during_an_outage_changes_no_part_of_the_origins_step(site: Site, is_rebuilt: bool) -> None:
    def files(text: bytes) -> dict[str, bytes]:
        return {world.url(f"{_STEP}/{name}"): text for name in ("model.pt", ".metadata")}

    with closing(World(site, Space("x", overwrite=True), Space())) as world:
        objects = world.objects("a")
        world.fs.pipe(files(b"old"), wait_for_origin=TIMEOUT)
        if is_rebuilt:
            site.client.clear_namespace(objects.name)
            with world.outage(TIMEOUT):
                world.fs.pipe(files(b"new"))
            eventually(lambda: objects.stat("run/step-1/model.pt").state == "conflict", TIMEOUT)
        else:
            with world.outage(TIMEOUT), pytest.raises(QuarryError, match="origin"):
                world.fs.pipe(files(b"new"))
            assert objects.get_many([_MARKER, "run/step-1/model.pt"]) == [b"old", b"old"]
        assert [world.read_home(f"{_STEP}/{name}") for name in ("model.pt", ".metadata")] == [b"old", b"old"]


def test_a_move_announces_its_wait_and_keeps_its_source_once_the_origin_is_away_for_the_timeout(site: Site) -> None:
    with closing(World(site, Space("x"), Space())) as world:
        objects = world.objects("a")
        objects.put("source", b"bytes", wait_for_origin=TIMEOUT)
        with world.outage(TIMEOUT), pytest.raises(CommandError, match=r"(?s)exit code 6: .*waiting: .*not deleted"):
            world.quarry("mv", world.url("a/source"), world.url("a/target"))
        world.quarry("mv", world.url("a/source"), world.url("a/target"))
        assert [world.read_home(f"a/{name}") for name in ("source", "target")] == [None, b"bytes"]
