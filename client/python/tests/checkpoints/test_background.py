"""Publishes and saves that go on beside the trainer, and the host memory that they and `read_into` take."""

import asyncio
import gc
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import Future

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from quarry_store import Client, ConflictError, DeadlineError, LocalCluster, Run, Slice, Weights, connect_async
from quarry_store._weights import publisher, reader
from quarry_store.dcp import QuarryWriter
from ranks import Group
from states import check_latest, state
from support import MIB, run_python

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture
def may_send(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Holds each publish back before its first call to the cluster."""
    event, send = threading.Event(), publisher._send
    monkeypatch.setattr(publisher, "_send", lambda *arguments: event.wait(60) and send(*arguments))
    yield event
    event.set()


def current(policy: Weights) -> tuple[int, list[float]]:
    with policy.wait(timeout=10) as version:
        version.read_into(tensors := {"w": torch.empty(version.tensors["w"].shape)})
    return version.step, tensors["w"].tolist()


def train_and_publish(policy: Weights, members: list[int]) -> None:
    rank, group = dist.get_rank(), dist.new_group(members)
    weights, futures = torch.zeros(1), list[Future]()
    for step in range(1, 6):
        weights.fill_(10 * step + rank)
        if rank in members:
            own = Slice(weights, [members.index(rank)], [len(members)])
            futures.append(policy.publish_async({"w": own}, step=step, group=group))
        for _ in range(20):
            dist.all_reduce(total := weights.fill_(rank).clone())
            assert total == 3
    assert [it.result(60).step for it in futures] == ([1, 2, 3, 4, 5] if rank in members else [])
    # All ranks must still agree on the name of the next group.
    dist.barrier(dist.new_group())


def fail_on_one_rank(policy: Weights) -> None:
    own = {"w": Slice(torch.ones(1), [dist.get_rank()], [3])}
    with pytest.raises(ConflictError, match="rewind"):
        policy.publish_async(own, step=0, force=True).result(60)
    assert policy.publish_async(own, step=6, force=True).result(60).step == 6


def test_ranks_publish_beside_their_own_collectives_and_all_learn_of_a_failure(policy: Weights) -> None:
    with Group(3) as ranks:
        ranks.run(train_and_publish, policy, [0, 2])
        assert current(policy) == (5, [50, 52])
        ranks.run(fail_on_one_rank, policy)
    assert current(policy) == (6, [1, 1, 1])


def test_the_next_publish_leaves_the_copy_of_a_running_one_alone(policy: Weights, may_send: threading.Event) -> None:
    weights = torch.ones(1)
    first = policy.publish_async({"w": weights}, step=1)
    threading.Timer(0.2, may_send.set).start()
    policy.publish_async({"w": weights.fill_(2)}, step=2).result(60)
    with policy.open(first.result(0)) as version:
        version.read_into({"w": weights})
    assert (weights.item(), current(policy)) == (1, (2, [2]))


def test_a_wait_for_servers_is_about_the_version_that_is_being_sent(
    policy: Weights, may_send: threading.Event, caplog: pytest.LogCaptureFixture
) -> None:
    may_send.set()
    with policy.report("server") as server:
        server.set(policy.publish({"w": torch.ones(1)}, step=1))
        policy.wait_until_served(servers=1)
        may_send.clear()
        policy.publish_async({"w": torch.ones(1)}, step=0)
        with pytest.raises(DeadlineError, match="still being sent"):
            policy.wait_until_served(servers=1, timeout=0.1)
        may_send.set()
        with pytest.raises(ConflictError, match="rewind"):
            policy.wait_until_served(servers=1)
    assert "The publish of step 0 to quarry://" in caplog.text


def test_closing_the_client_waits_for_its_publish(
    cluster: LocalCluster, models: str, policy: Weights, may_send: threading.Event
) -> None:
    with cluster.connect() as client:
        client.weights(models, "policy").publish_async({"w": torch.ones(1)}, step=1)
        threading.Timer(0.2, may_send.set).start()
    assert current(policy) == (1, [1])


def test_the_end_of_a_program_waits_for_its_publish(cluster: LocalCluster, models: str, policy: Weights) -> None:
    handle = f"quarry_store.connect({str(cluster.file)!r}).weights({models!r}, 'policy')"
    run_python(f"import quarry_store, torch; {handle}.publish_async({{'w': torch.ones(1)}}, step=1)")
    assert current(policy) == (1, [1])


def layers(dtype: torch.dtype) -> dict[str, torch.Tensor]:
    return {f"layers.{it}.w": (torch.arange(1 << 18).view(512, 512) + it).to(dtype) for it in range(12)}


def test_a_read_that_casts_uses_a_few_slots_and_reads_each_byte_once(
    client: Client, policy: Weights, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "_SLOT_BYTES", MIB // 2)
    sizes, allocate = [], reader.device.temporary
    monkeypatch.setattr(reader.device, "temporary", lambda shape, *rest: sizes.extend(shape) or allocate(shape, *rest))
    policy.publish(layers(torch.int32), step=1)
    targets = {name: it.zero_() for name, it in layers(torch.int64).items()}
    with policy.wait() as version:
        before = client.stats().read_bytes
        version.read_into(targets)
    assert version.size <= client.stats().read_bytes - before < 1.1 * version.size
    assert sizes == [MIB // 2] * reader._SLOTS
    torch.testing.assert_close(targets, layers(torch.int64))


def test_a_cancelled_read_has_stopped_writing(
    cluster: LocalCluster, models: str, policy: Weights, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "_SLOT_BYTES", MIB // 2)
    policy.publish(layers(torch.int32), step=1)
    targets = {name: it.zero_() for name, it in layers(torch.int64).items()}

    def written() -> int:
        return sum(int(it.count_nonzero()) for it in targets.values())

    async def cancel_and_read_again() -> None:
        async with await connect_async(cluster.file) as client, asyncio.timeout(60):
            with await (await client.weights(models, "policy")).wait() as version:
                task = asyncio.create_task(version.read_into(targets))
                while not written():
                    await asyncio.sleep(0)
                task.cancel()
                before = written()
                await asyncio.wait([task])
                await version.read_into(layers(torch.int64))
                assert task.cancelled()
                assert written() == before < 6 << 18

    asyncio.run(cancel_and_read_again())


class Watched(QuarryWriter):
    def stage(self, state_dict: dict) -> dict:
        staged = super().stage(state_dict)
        self.address = staged["replicated"].data_ptr()
        return staged


def test_async_saves_reuse_their_memory_once_no_save_reads_it(client: Client) -> None:
    run = Run(client.create_objects(uuid.uuid4().hex, upload="never"), "run")
    first, second, third = (Watched(run, step) for step in (1, 2, 3))
    gc.disable()
    try:
        dcp.async_save(state(1), storage_writer=first).result(60)
        held = second.stage(state(2))
        assert second.address == first.address
        dcp.async_save(state(3), storage_writer=third).result(60)
    finally:
        gc.enable()
    assert third.address != second.address
    assert torch.equal(held["replicated"], state(2)["replicated"])
    assert check_latest(run) == 3
