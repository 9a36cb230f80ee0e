"""Saves and copies during an outage, into the folder of a step that only the origin has."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.fsspec_filesystem import FsspecReader, FsspecWriter

from losses.world import TIMEOUT, CommandError, Site, Space, World
from quarry_store import BatchError, QuarryError
from quarry_store._checkpoints.by_url import _outage, _saves
from quarry_store.dcp import QuarryReader, load_latest
from support import eventually

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore:the origin of .* is unreachable")

_STEP = "a/run/step-2"
_SHARD = "run/step-2/__0_0.distcp"
_REPLACED = f"{_SHARD} was replaced in the cluster"


class DyingWriter(FsspecWriter):
    def finish(self, *_: Any, **__: Any) -> None:
        raise RuntimeError("the job dies before its marker")


def state(weight: int) -> dict[str, torch.Tensor]:
    return {name: torch.tensor(weight) for name in ("first", "second")}


def save(world: World, path: str, weight: int, writer: type[FsspecWriter] = FsspecWriter, **options: Any) -> None:
    """Writes two shards."""
    use_collectives = options.pop("use_collectives", True)
    if path.startswith("disk/"):
        storage = dcp.FileSystemWriter(world.url(path), single_file_per_rank=False)
    else:
        storage = writer(world.url(path), single_file_per_rank=False, **world.fs_options, **options)
    dcp.save(state(weight), storage_writer=storage, no_dist=True, use_collectives=use_collectives)


def loaded_weight(reader: dcp.StorageReader) -> int:
    dcp.load(found := state(-1), storage_reader=reader, no_dist=True)
    assert found["first"] == found["second"]
    return int(found["first"])


def weight_in_origin(world: World) -> int:
    return loaded_weight(dcp.FileSystemReader(world.home(_STEP)))


@contextmanager
def two_steps_in_the_origin(site: Site, overwrite: bool, **options: Any) -> Iterator[World]:
    """Their shards have torch's names, and Quarry wrote them, so that an overwrite may replace them."""
    with closing(World(site, Space("x", overwrite=overwrite), Space())) as world:
        for step in (1, 2):
            save(world, f"disk/run/step-{step}", step, **options)
        world.fs.put(world.url("disk/run"), world.url("a/run"), recursive=True, wait_for_origin=TIMEOUT)
        site.client.clear_namespace(world.objects("a").name)
        yield world


def persist_and_remove_each_file(world: World) -> None:
    """Handles whatever the cluster has of the step as a careless user would. The origin must keep its checkpoint."""
    objects = world.objects("a")
    keys = list(objects.list("run/step-2/", cluster_only=True))
    assert keys
    with suppress(BatchError):
        objects.persist(keys, TIMEOUT)
    assert weight_in_origin(world) == 2
    for key in keys:
        objects.delete(key)
    assert weight_in_origin(world) == loaded_weight(FsspecReader(world.url(_STEP), **world.fs_options)) == 2


@pytest.mark.parametrize("overwrite", [False, True])
def test_the_leftovers_of_saves_cannot_harm_the_origins_step(site: Site, overwrite: bool) -> None:
    with two_steps_in_the_origin(site, overwrite) as world:
        with world.outage(TIMEOUT):
            for _ in range(2):
                with pytest.raises(dcp.CheckpointException, match="the job dies"):
                    save(world, _STEP, 99, DyingWriter)
        assert load_latest(found := state(-1), world.run("a/run")) == 2
        assert found == state(2)
        persist_and_remove_each_file(world)


@pytest.mark.parametrize("use_collectives", [True, False])
def test_a_save_that_finishes_during_an_outage_leaves_the_origins_step_whole(site: Site, use_collectives: bool) -> None:
    with two_steps_in_the_origin(site, True, use_collectives=use_collectives) as world:
        objects = world.objects("a")
        with world.outage(TIMEOUT):
            save(world, _STEP, 3, use_collectives=use_collectives)
        marker = "run/step-2/.metadata" if use_collectives else "run/step-2/__0.metadata"
        eventually(lambda: objects.stat(marker).state == "conflict", TIMEOUT)
        assert loaded_weight(FsspecReader(world.url(_STEP), **world.fs_options)) == 3
        persist_and_remove_each_file(world)
        assert not list(Path(world.home(_STEP)).glob("*.save-*"))


def test_an_overwrite_that_was_asked_for_reaches_the_origin_whole_after_an_outage(site: Site) -> None:
    with two_steps_in_the_origin(site, True) as world:
        objects = world.objects("a")
        objects.put("last.ckpt", b"old", wait_for_origin=TIMEOUT)
        site.client.clear_namespace(objects.name)
        old_shards = {it: it.read_bytes() for it in Path(world.home(_STEP)).glob("*.distcp")}
        with world.outage(TIMEOUT):
            save(world, _STEP, 3, replace_checkpoints=True)
            world.fs.pipe(world.url("a/last.ckpt"), b"new")
        objects.persist(["run/step-2/.metadata", "last.ckpt"], TIMEOUT)
        assert (weight_in_origin(world), Path(world.home("a/last.ckpt")).read_bytes()) == (3, b"new")
        # So the old marker had its shards until the new one arrived.
        assert {it: it.read_bytes() for it in old_shards} == old_shards


def test_torch_deletes_no_marker_that_shows_when_the_outage_ends_before_its_rename(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_draft = _saves.put_draft
    with two_steps_in_the_origin(site, True) as world, ExitStack() as outage:

        def end_outage_after_draft(*arguments: Any) -> Any:
            yield from put_draft(*arguments)
            outage.close()
            monkeypatch.setattr(_outage, "ASK_AGAIN_AFTER", 0)
            eventually(lambda: origin_answers(world), TIMEOUT)

        monkeypatch.setattr(_saves, "put_draft", end_outage_after_draft)
        outage.enter_context(world.outage(TIMEOUT))
        # The put of the marker is refused, unless the cluster still counts the origin as away.
        with suppress(dcp.CheckpointException):
            save(world, _STEP, 3)
        persist_and_remove_each_file(world)


def origin_answers(world: World) -> bool:
    with suppress(QuarryError):
        return world.objects("a").stat("run/step-2/.metadata") is not None
    return False


@pytest.mark.parametrize("via", ["fsspec", "command"])
def test_a_copy_during_an_outage_leaves_the_origins_step_whole(site: Site, via: str) -> None:
    with two_steps_in_the_origin(site, True) as world:
        save(world, "disk/other", 3)
        with world.outage(TIMEOUT):
            if via == "command":
                world.quarry("cp", "-r", "-T", world.url("disk/other"), world.url(_STEP))
            else:
                # An earlier attempt has ended after one shard.
                world.fs.pipe(world.url(f"a/{_SHARD}"), b"another save's")
                world.fs.put(f"{world.url('disk/other')}/", world.url(_STEP), recursive=True)
        persist_and_remove_each_file(world)


@pytest.mark.parametrize(("overwrite", "upload"), [(False, "never"), (False, "auto"), (True, None)])
def test_no_load_mixes_the_origins_step_with_the_shard_of_a_dead_copy(
    site: Site, overwrite: bool, upload: str | None
) -> None:
    with two_steps_in_the_origin(site, overwrite) as world:
        run = world.run("a/run")
        save(world, "disk/other", 99)
        with world.outage(TIMEOUT):
            world.fs.put_file(world.url("disk/other/__0_0.distcp"), world.url(f"a/{_SHARD}"), upload=upload)

        readers = [QuarryReader(run, 2), FsspecReader(world.url(_STEP), **world.fs_options)]
        for reader in readers:
            with pytest.raises(dcp.CheckpointException, match=_REPLACED):
                loaded_weight(reader)
        with pytest.warns(RuntimeWarning, match=f"resumes from step 1: .*{_REPLACED}"):
            assert load_latest(state(-1), run) == 1

        # A copy would make the mix look like a whole checkpoint.
        source = world.url(_STEP)
        with pytest.raises(CommandError, match=_REPLACED):
            world.quarry("mv", "-r", "-T", source, world.url("b/moved"), include_origin_only=True)
        with pytest.raises(OSError, match=_REPLACED):
            world.fs.mv(source, world.url("b/renamed"), recursive=True)
        with pytest.raises(OSError, match=_REPLACED):
            world.fs.get(source, world.url("disk/fetched"), recursive=True)
        markers = [it for it in world.read() if it.endswith(".metadata")]
        assert [it for it in markers if it.startswith(("b/", "disk/fetched"))] == []

        save(world, "a/run/step-3", 3)
        run.persist(3, TIMEOUT)
        run.keep_last(1, grace=0, include_origin_only=True)
        assert [(it.step, it.state) for it in run.steps()] == [(2, "unavailable"), (3, "complete")]

        # This is the manual's remedy.
        world.quarry("rm", world.url(f"a/{_SHARD}"))
        assert [loaded_weight(reader) for reader in readers] == [2, 2]


def test_no_save_or_copy_deletes_a_shard_that_has_overwritten_the_origins(site: Site) -> None:
    """Its delete would reach the origin. A plain put leaves such a shard, as the saves of release 0.4.0 did."""
    with two_steps_in_the_origin(site, True) as world:
        objects = world.objects("a")
        objects.put(_SHARD, b"another save's", upload="manual")
        with pytest.raises(dcp.CheckpointException, match=_REPLACED):
            loaded_weight(QuarryReader(objects, "run/step-2"))
        with world.outage(TIMEOUT):
            world.fs.pipe(world.url(f"a/{_SHARD}"), b"a third save's")
            save(world, _STEP, 3)
        eventually(lambda: objects.stat("run/step-2/.metadata").state == "conflict", TIMEOUT)
        assert (objects.stat(_SHARD).state, weight_in_origin(world)) == ("manual", 2)

        # This is the manual's remedy.
        objects.delete("run/step-2/.metadata")
        world.quarry("put", world.url(f"a/{_SHARD}"), world.home(f"a/{_SHARD}"), wait_origin=True)
        assert loaded_weight(QuarryReader(objects, "run/step-2")) == 2
