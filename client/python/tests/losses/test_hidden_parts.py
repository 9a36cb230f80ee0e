"""A save that dies during an outage leaves its shard in front of the origin's checkpoint of the same step."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.fsspec_filesystem import FsspecReader, FsspecWriter

from losses.driver import local_cluster
from losses.world import TIMEOUT, CommandError, Site, Space, World
from quarry_store.dcp import QuarryReader, load_latest
from support import eventually

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

_HIDDEN = "run/step-2/__0_0.distcp was put into the cluster in front of the origin's file"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with local_cluster(tmp_path_factory.mktemp("hidden")) as cluster:
        site = Site(*cluster)
        with site.client:
            yield site


class DyingWriter(FsspecWriter):
    def finish(self, *_: Any, **__: Any) -> None:
        raise RuntimeError("the job dies before its marker")


def save(world: World, step: int, weight: int, writer: type[FsspecWriter] = FsspecWriter, **options: Any) -> None:
    storage = writer(world.url(f"a/run/step-{step}"), **world.fs_options, **options)
    dcp.save({"weight": torch.tensor(weight)}, storage_writer=storage, no_dist=True)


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
        for step in (1, 2):
            save(world, step, weight=step)
            run.persist(step, TIMEOUT)
        site.client.clear_namespace(run.objects.name)
        dies = pytest.raises(dcp.CheckpointException, match="the job dies")
        with world.outage(TIMEOUT), pytest.warns(RuntimeWarning, match="is away"), dies:
            save(world, 2, weight=99, writer=DyingWriter, upload=upload)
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
