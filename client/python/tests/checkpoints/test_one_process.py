"""The format, options and memory of saves and loads, in one process."""

import pickle
import random
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException

import quarry_store as qs
from limited import limited_writer
from quarry_store import Client, LocalCluster, Run
from quarry_store._native import PAGE_BYTES as PAGE
from quarry_store._objects.reader import Opened
from quarry_store._objects.writer import Put
from quarry_store.dcp import QuarryReader, QuarryWriter, _format, _load
from quarry_store.dcp._scatter import Range, Scatter, plan_reads
from ranks import Group
from states import TIMES, check_latest, save, state
from support import MIB, eventually

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture
def run(client: Client) -> Run:
    return Run(client.create_objects(uuid.uuid4().hex), "run")


@contextmanager
def fails_with(kind: type[Exception], text: str) -> Iterator[None]:
    with pytest.raises(CheckpointException) as failed:
        yield
    [(error, _)] = failed.value.failures.values()
    assert isinstance(error, kind), error
    assert text in str(error)


def odd_state() -> dict[str, Any]:
    torch.manual_seed(1)
    flat = torch.randn(2_400_000)
    return {
        "view": flat[1000:1_200_000],
        "transposed": flat[:1_100_000].reshape(1000, 1100).T,
        "strided": flat[:60_000].reshape(2, 30, 1000)[:, ::2, 5:],
        "conjugate": torch.randn(5, dtype=torch.complex64).conj(),
        "parameter": torch.nn.Parameter(torch.randn(3, 4)),
        "scalar": torch.tensor(2.5),
        "empty": torch.empty(0, 3),
        "flags": flat[:99] > 0,
        "bfloat16": flat[:7].bfloat16(),
        "float8": flat[:9].to(torch.float8_e4m3fn),
        "nested": {"text": "größe", "list": [1, None]},
    }


def blank(saved: dict[str, Any], how: str) -> dict[str, Any]:
    def zeros(it: Any) -> Any:
        if how == "strided":
            return torch.zeros((*it.shape, 2), dtype=it.dtype)[..., 0]
        return torch.zeros(it.shape, dtype=torch.complex128 if how == "wider" else it.dtype)

    return {name: zeros(it) for name, it in saved.items() if name != "nested"} | {"nested": {"text": "", "list": []}}


def assert_same(found: dict[str, Any], saved: dict[str, Any]) -> None:
    assert found["nested"] == saved["nested"]
    for name in saved.keys() - {"nested"}:
        assert torch.equal(found[name].to(torch.complex128), saved[name].to(torch.complex128)), name


@pytest.mark.parametrize("writer", ["quarry", "stock"])
def test_every_kind_of_tensor_loads_into_every_kind_with_both_readers(
    writer: str, run: Run, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Small limits cut these tensors as the real ones cut large tensors.
    for module in (_format, _load):
        monkeypatch.setattr(module, "PIECE_BYTES", 40_000)
    monkeypatch.setattr(_load, "HALF_BYTES", 3 * MIB)
    saved, folder = odd_state(), cluster.origin_folder / run.objects.name / "any/name"
    if writer == "stock":
        dcp.save(saved, checkpoint_id=folder)
    else:
        dcp.save(saved, storage_writer=(ours := QuarryWriter(run.objects, "any/name/")))
        ours.wait_for_origin(120)
        dcp.load(found := blank(saved, "same"), checkpoint_id=folder)
        assert_same(found, saved)
    for how in ("same", "strided", "wider"):
        dcp.load(found := blank(saved, how), storage_reader=QuarryReader(run.objects, "any/name"))
        assert_same(found, saved)


def test_a_client_that_may_only_read_a_namespace_loads_but_does_not_save(
    run: Run, cluster: LocalCluster, tmp_path: Path
) -> None:
    save(run, 1)
    pem = limited_writer(cluster, tmp_path / "engine.pem", "kv", f"{run.objects.name}:reader")
    with cluster.connect(credentials=pem, timeout=60) as engine:
        theirs = Run(engine.objects(run.objects.name), "run")
        assert check_latest(theirs) == 1
        with fails_with(qs.RefusedError, "may only read"):
            save(theirs, 2)


def test_a_plan_fills_every_range_and_reads_no_page_twice() -> None:
    chance = random.Random(1)
    memory = memoryview(bytearray(6 * PAGE))
    for _ in range(300):
        cuts = sorted(chance.randrange(6) * PAGE + chance.choice([0, 0, 1, 500, PAGE - 1]) for _ in range(8))
        wanted = [Range("a", start, memory[start:end]) for start, end in zip(cuts[::2], cuts[1::2], strict=True)]
        reads = plan_reads(wanted)
        pages = [page for read in reads for page in range(read[0].start // PAGE, (read[-1].end - 1) // PAGE + 1)]
        assert pages == sorted(set(pages))
        pieces = [piece for read in reads for piece in read]
        assert sum(len(it.view) for it in pieces) == sum(len(it.view) for it in wanted)
        assert all(any(it.start <= piece.start < piece.end <= it.end for it in wanted) for piece in pieces)


class SecondHalf(dcp.DefaultLoadPlanner):
    """Reads what the second of two ranks would."""

    def create_local_plan(self) -> Any:
        plan = super().create_local_plan()
        half = torch.Size([plan.items[0].lengths[0] // 2])
        return replace(plan, items=[replace(plan.items[0], storage_offsets=half, dest_offsets=half, lengths=half)])


@pytest.mark.parametrize("writer", ["quarry", "stock"])
def test_a_load_reads_only_its_range_and_straight_into_its_tensor(
    writer: str, run: Run, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = {"other": torch.ones(MIB), "wanted": torch.arange(2 * MIB, dtype=torch.int32)}
    stock = dcp.FileSystemWriter(cluster.origin_folder / run.objects.name / run.key(1))
    dcp.save(saved, storage_writer=stock if writer == "stock" else QuarryWriter(run, 1))
    found, lengths, read_into = torch.zeros(2 * MIB, dtype=torch.int32), [], Opened.read_into

    def record(opened: Opened, span: range, view: memoryview) -> Any:
        offset = torch.frombuffer(view, dtype=torch.uint8).data_ptr() - found.data_ptr()
        lengths.append((0 <= offset < found.nbytes, len(span)))
        return read_into(opened, span, view)

    monkeypatch.setattr(Opened, "read_into", record)
    dcp.load({"wanted": found}, storage_reader=QuarryReader(run, 1), planner=SecondHalf())
    assert torch.equal(found, saved["wanted"] * (saved["wanted"] >= MIB))
    assert sum(length for is_direct, length in lengths if is_direct) == 4 * MIB
    assert sum(length for is_direct, length in lengths if not is_direct) <= 2 * _format.EDGE_BYTES


def test_tied_weights_load(run: Run) -> None:
    weights, tied = torch.randn(2_200_000), torch.zeros(2_200_000)
    dcp.save({"in": weights, "out": -weights}, storage_writer=QuarryWriter(run, 1))
    dcp.load({"in": tied, "out": tied}, storage_reader=QuarryReader(run, 1))
    assert torch.equal(tied, -weights)


class OneAtATime(dcp.DefaultLoadPlanner):
    """Remembers the target of the tensor that it has handed out, which always lies in the same memory."""

    def __init__(self) -> None:
        super().__init__()
        self.scratch, self.target = torch.empty(3 * MIB), None

    def resolve_tensor(self, item: Any) -> Any:
        assert self.target is None
        self.target = super().resolve_tensor(item)
        return self.scratch[: self.target.numel()]

    def commit_tensor(self, item: Any, tensor: Any) -> None:
        self.target.copy_(tensor)
        self.target = None


class OneBuffer(dcp.DefaultSavePlanner):
    def __init__(self) -> None:
        super().__init__()
        self.scratch = torch.empty(3 * MIB)

    def transform_object(self, item: Any, tensor: Any) -> Any:
        return self.scratch[: len(tensor)].copy_(tensor)


@pytest.mark.parametrize("kind", ["save", "load"])
def test_a_planner_may_reuse_its_memory_for_each_tensor(run: Run, kind: str) -> None:
    saved = {str(n): torch.full((size,), n + 1.0) for n, size in enumerate([1, 5, 3 * MIB, 2, 3 * MIB, MIB, 0, 1])}
    dcp.save(saved, storage_writer=QuarryWriter(run, 1), planner=OneBuffer() if kind == "save" else None)
    found = {name: torch.zeros_like(it) for name, it in saved.items()}
    dcp.load(found, storage_reader=QuarryReader(run, 1), planner=OneAtATime() if kind == "load" else None)
    assert [name for name in saved if not torch.equal(found[name], saved[name])] == []


def test_the_default_planners_move_tensors_without_copies_and_in_batches(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    tensors, direct, write_page = {"a": torch.ones(3 * MIB), "b": torch.ones(3 * MIB)}, [], Put.write_page

    def record(put: Put, number: int, data: memoryview) -> Any:
        address = torch.frombuffer(data, dtype=torch.uint8).data_ptr()
        direct.append(any(0 <= address - it.data_ptr() < it.nbytes for it in tensors.values()))
        return write_page(put, number, data)

    monkeypatch.setattr(Put, "write_page", record)
    dcp.save(tensors, storage_writer=QuarryWriter(run, 1))
    assert sum(direct) == 4
    batches, read = [], Scatter.start
    monkeypatch.setattr(Scatter, "start", lambda scatter, ranges: batches.append(len(ranges)) or read(scatter, ranges))
    dcp.load(tensors, storage_reader=QuarryReader(run, 1))
    assert [it for it in batches if it] == [2]


def test_a_planner_that_caches_its_plans_saves_after_a_refusal(run: Run) -> None:
    # Torch keeps the plans under the name of the class.
    class RefusedAtFirst(dcp.DefaultSavePlanner):
        pass

    planner = RefusedAtFirst(enable_plan_caching=True)
    save(run, 1)
    with fails_with(qs.AlreadyExistsError, "already has a checkpoint"):
        dcp.save(state(1), storage_writer=QuarryWriter(run, 1), planner=planner)
    for step in (2, 3):
        dcp.save(state(step), storage_writer=QuarryWriter(run, step), planner=planner)
    assert check_latest(run) == 3


def test_a_missing_or_truncated_checkpoint_is_an_error(run: Run, cluster: LocalCluster) -> None:
    with fails_with(Exception, "run/step-1 has no complete checkpoint"):
        dcp.load(state(-1), storage_reader=QuarryReader(run, 1))
    dcp.save(state(2), checkpoint_id=(folder := cluster.origin_folder / run.objects.name / run.key(2)))
    (folder / "__0_0.distcp").write_bytes((folder / "__0_0.distcp").read_bytes()[:-1])
    with fails_with(qs.IntegrityError, "but the checkpoint needs"):
        dcp.load(state(-1), storage_reader=QuarryReader(run, 2))


def save_small(run: Run, step: int, **options: Any) -> None:
    dcp.save({"step": torch.tensor(step)}, storage_writer=QuarryWriter(run, step, **options))


def test_only_every_nth_step_is_uploaded_and_the_others_lose_their_metadata_first(
    run: Run, cluster: LocalCluster
) -> None:
    for step in (1, 2, 3):
        save_small(run, step, persist_every=2, ttl=3600)
    QuarryWriter(run, 2).wait_for_origin(120)
    with pytest.raises(qs.UploadError):
        QuarryWriter(run, 3).wait_for_origin(120)
    assert [path.name for path in (cluster.origin_folder / run.objects.name / "run").iterdir()] == ["step-2"]
    assert [it.ttl for it in run.objects.scan(run.key(2))] == [None] * 3
    metadata, shard = run.objects.scan(run.key(3))
    assert 3000 < metadata.ttl < shard.ttl <= 3600
    assert run.latest().step == 3


def test_a_step_whose_shard_is_gone_is_not_the_latest_and_can_be_saved_again(run: Run) -> None:
    for step in (2, 3):
        save(run, step, {"persist_every": 2})
    _, shard = run.objects.list(run.key(3))
    run.objects.delete(shard)
    with pytest.warns(RuntimeWarning, match="step-3 is broken"):
        assert check_latest(run) == 2
    save(run, 3)
    assert check_latest(run) == 3


def test_a_hold_that_ends_during_the_save_fails_it(run: Run) -> None:
    with fails_with(qs.QuarryError, ""):
        save_small(run, 1, persist_every=2, ttl=0.001)
    assert run.latest() is None
    eventually(lambda: not list(run.objects.list()))


def test_a_namespace_with_overwrite_keeps_a_complete_checkpoint(client: Client) -> None:
    run = Run(client.create_objects(uuid.uuid4().hex, overwrite=True, origin=None), "run")
    save_small(run, 1)
    with fails_with(qs.AlreadyExistsError, "already has a checkpoint"):
        save_small(run, 1)


def test_of_two_saves_at_once_the_first_to_finish_stays_whole(run: Run) -> None:
    class Overtaken(QuarryWriter):
        def finish(self, *arguments: Any, **named: Any) -> None:
            save(run, 1)
            super().finish(*arguments, **named)

    with fails_with(qs.QuarryError, ""):
        dcp.save(state(5), storage_writer=Overtaken(run, 1))
    assert check_latest(run) == 1


class Dying(QuarryWriter):
    def finish(self, *arguments: Any, **named: Any) -> None:
        raise LookupError("the coordinator dies")


@pytest.mark.parametrize("retried", [2, 3])
def test_the_leftovers_of_a_failed_save_give_their_room_to_the_next(client: Client, retried: int) -> None:
    size = 10 * MIB
    run = Run(client.create_objects(uuid.uuid4().hex, origin=None, copies=1, quota_bytes=size * 26 // 10), "run")
    weights = {"weights": torch.ones(size, dtype=torch.uint8)}
    dcp.save(weights, storage_writer=QuarryWriter(run, 1))
    with fails_with(LookupError, "dies"):
        dcp.save(weights, storage_writer=Dying(run, 2))
    dcp.save(weights, storage_writer=QuarryWriter(run, retried, timeout=10))
    assert [(it.step, it.state) for it in run.steps()] == [(1, "complete"), (retried, "complete")]


@pytest.mark.parametrize("moment", ["before", "after"])
def test_a_slow_save_whose_parts_another_takes_for_leftovers_fails(client: Client, moment: str) -> None:
    # A shard that is already uploaded is not taken for a leftover, and its save then succeeds.
    run = Run(client.create_objects(uuid.uuid4().hex, upload="manual"), "run")

    class Slow(QuarryWriter):
        def finish(self, *arguments: Any, **named: Any) -> None:
            if moment == "before":
                self._folder.check_free()
            else:
                [shard] = run.objects.list()
                run.objects.put(shard.replace(".distcp", ".removed"), b"")
            super().finish(*arguments, **named)

    with fails_with(qs.ConflictError, "taken them for leftovers"):
        dcp.save(state(5), storage_writer=Slow(run, 1))
    assert run.objects.stat(f"{run.key(1)}/.metadata") is None
    save(run, 1)
    assert (check_latest(run), len(list(run.objects.list()))) == (1, 2)


def test_a_save_that_can_never_fit_is_refused_at_its_start(client: Client) -> None:
    run = Run(client.create_objects(uuid.uuid4().hex, quota_bytes=1024 * MIB), "run")
    with fails_with(qs.NoSpaceError, ""):
        dcp.save({"huge": torch.zeros(1).expand(1 << 36)}, storage_writer=QuarryWriter(run, 1))


def test_wrong_arguments_are_refused(run: Run, client: Client) -> None:
    for name, options in [(1, {"persist_every": 0}), (1, {"ttl": 5}), (-1, {})]:
        with pytest.raises(qs.InvalidArgumentError):
            QuarryWriter(run, name, **options)
    for folder, options in [("", {}), ("quarry://other/a", {}), ("a", {"persist_every": 2})]:
        with pytest.raises(qs.InvalidArgumentError):
            QuarryWriter(run.objects, folder, **options)
    for store, name in [(run, "a"), (run.objects, 1), (client, "a")]:
        with pytest.raises(TypeError):
            QuarryReader(store, name)
    with pytest.raises(qs.InvalidArgumentError, match="use_collectives"):
        dcp.save({"a": 1}, storage_writer=QuarryWriter(run, 1), use_collectives=False)
    assert list(run.objects.list()) == []


def test_a_checkpoint_id_moves_a_writer_and_a_reader(run: Run) -> None:
    writer = pickle.loads(pickle.dumps(QuarryWriter(run, 1)))
    dcp.save({"a": 5}, storage_writer=writer, checkpoint_id=f"quarry://{run.objects.name}/{run.key(2)}")
    dcp.load(found := {"a": 0}, storage_reader=QuarryReader(run, 1), checkpoint_id=run.key(2))
    assert (found, run.latest().step) == ({"a": 5}, 2)


def memory_of_a_save(run: Run, size: int) -> int:
    """Returns how far a save of a view and of a strided tensor raises the peak of resident memory."""

    def kib(field: str) -> int:
        return int(Path("/proc/self/status").read_text().partition(field)[2].split()[0])

    flat = torch.ones(size + MIB, dtype=torch.uint8)
    save_small(run, 0)
    Path("/proc/self/clear_refs").write_text("5")
    before = kib("VmRSS:")
    tensors = {"view": flat[MIB:], "strided": flat[MIB:].view(-1, 8192)[:, :4096]}
    dcp.save(tensors, storage_writer=QuarryWriter(run, 1))
    return (kib("VmHWM:") - before) << 10


def test_a_save_needs_at_most_128_mib(client: Client) -> None:
    run = Run(client.create_objects(uuid.uuid4().hex, origin=None, copies=1), "run")
    with Group(1) as group:
        [grown] = group.run(memory_of_a_save, run, (160 if TIMES == 1 else 1024) * MIB)
    print(f"the save took {grown / MIB:.0f} MiB")
    assert grown <= 128 * MIB
    client.delete_namespace(run.objects.name, drop_unuploaded=True)
