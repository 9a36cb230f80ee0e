"""A save that dies during an outage leaves its shard in front of the origin's checkpoint of the same step."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.fsspec_filesystem import FsspecReader, FsspecWriter

from losses.world import TIMEOUT, CommandError, Site, Space, World
from quarry_store.dcp import QuarryReader, load_latest
from support import eventually

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

_HIDDEN = "run/step-2/__0_0.distcp was put into the cluster in front of the origin's file"


class DyingWriter(FsspecWriter):
    def finish(self, *_: Any, **__: Any) -> None:
        raise RuntimeError("the job dies before its marker")


def save(world: World, step: int, weight: int, writer: type[FsspecWriter] = FsspecWriter, **options: Any) -> None:
    storage = writer(world.url(f"a/run/step-{step}"), **world.fs_options, **options)
    dcp.save({"weight": torch.tensor(weight)}, storage_writer=storage, no_dist=True)


def leave_two_steps_to_the_origin(world: World) -> None:
    run = world.run("a/run")
    for step in (1, 2):
        save(world, step, weight=step)
        run.persist(step, TIMEOUT)
    world.site.client.clear_namespace(run.objects.name)


def die_in_save_of_step_2(world: World, **options: Any) -> None:
    with pytest.raises(dcp.CheckpointException, match="the job dies"):
        save(world, 2, weight=99, writer=DyingWriter, **options)


def loaded_weight(reader: dcp.StorageReader) -> int:
    state = {"weight": torch.tensor(-1)}
    dcp.load(state, storage_reader=reader, no_dist=True)
    return int(state["weight"])


@pytest.mark.parametrize(
    ("overwrite", "upload", "part_state"),
    [(False, None, "manual"), (False, "never", "never"), (False, "auto", "conflict"), (True, None, "manual")],
)
def test_no_load_mixes_the_origins_step_with_the_shard_of_a_dead_save(
    site: Site, overwrite: bool, upload: str | None, part_state: str
) -> None:
    with closing(World(site, Space("x", overwrite=overwrite), Space())) as world:
        run = world.run("a/run")
        leave_two_steps_to_the_origin(world)
        with world.outage(TIMEOUT), pytest.warns(RuntimeWarning, match="is away"):
            die_in_save_of_step_2(world, upload=upload)
        eventually(lambda: run.objects.stat("run/step-2/__0_0.distcp").state == part_state)

        readers = [QuarryReader(run, 2), FsspecReader(world.url("a/run/step-2"), **world.fs_options)]
        for reader in readers:
            with pytest.raises(dcp.CheckpointException, match=_HIDDEN):
                loaded_weight(reader)
        state = {"weight": torch.tensor(-1)}
        with pytest.warns(RuntimeWarning, match=f"resumes from step 1: .*{_HIDDEN}"):
            assert load_latest(state, run) == 1
        assert state["weight"] == 1

        # A copy would make the mix look like a whole checkpoint.
        source = world.url("a/run/step-2")
        with pytest.raises(CommandError, match=_HIDDEN):
            world.quarry("mv", "-r", "-T", source, world.url("b/moved"), include_origin_only=True)
        with pytest.raises(OSError, match=_HIDDEN):
            world.fs.mv(source, world.url("b/renamed"), recursive=True)
        with pytest.raises(OSError, match=_HIDDEN):
            world.fs.get(source, world.url("disk/fetched"), recursive=True)
        assert [it for it in world.read() if it.endswith(".metadata") and not it.startswith("a/")] == []

        save(world, 3, weight=3)
        run.persist(3, TIMEOUT)
        run.keep_last(1, grace=0, include_origin_only=True)
        assert [(it.step, it.state) for it in run.steps()] == [(2, "unavailable"), (3, "complete")]

        # These are the manual's remedies.
        part = "a/run/step-2/__0_0.distcp"
        if overwrite:
            world.quarry("put", world.url(part), world.home(part), upload="auto")
        else:
            world.quarry("rm", world.url(part))
        assert [loaded_weight(reader) for reader in readers] == [2, 2]


@pytest.mark.filterwarnings("ignore:the origin of .* is away")
@pytest.mark.parametrize("is_origin_back", [False, True])
def test_a_repeated_save_deletes_no_leftover_that_hides_a_shard_of_the_origin(site: Site, is_origin_back: bool) -> None:
    """With overwrite, that delete would reach the origin. The first job has had a second rank, and the next has not."""
    with closing(World(site, Space("x", overwrite=True), Space())) as world:
        objects = world.objects("a/run")
        shards = [f"run/step-2/__{rank}_0.distcp" for rank in (0, 1)]
        objects.put(shards[1], b"the origin's second shard", wait_for_origin=TIMEOUT)
        leave_two_steps_to_the_origin(world)
        files = [Path(world.home(f"a/{key}")) for key in shards]
        saved = [file.read_bytes() for file in files]

        with world.outage(TIMEOUT):
            world.timeout = 3
            die_in_save_of_step_2(world)
            objects.put(shards[1], b"the dead job's second shard", upload="manual", timeout=world.timeout)
            if not is_origin_back:
                die_in_save_of_step_2(world)
        if is_origin_back:
            # Its timeout differs, so this file system knows nothing of the outage, like that of a restarted job.
            with pytest.raises(dcp.CheckpointException, match="the checkpoint is complete"):
                save(world, 2, weight=99)

        assert [objects.stat(key).state for key in shards] == ["manual", "manual"]
        assert [file.read_bytes() for file in files] == saved
