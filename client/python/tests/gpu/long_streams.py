"""Each call takes its place in the caller's stream, as one of torch's own copies would.

A slow kernel holds up a side stream, so a copy on any other stream would overtake it. The CPU has no streams, and runs
these tests only to keep them working.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import nullcontext

import pytest
import torch
import torch.distributed.checkpoint as dcp

import quarry_store
from quarry_store import LocalCluster, Namespace, Run, Weights
from quarry_store.dcp import QuarryReader, QuarryWriter

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

TIMEOUT = 60
ELEMENTS = 1 << 19
# About 0.1 s, which is longer than a call.
SLOW_CYCLES = 200_000_000
# A first call allocates memory and loads kernels, which may wait for all streams and so hide a wrong order.
ROUNDS = (1, 2)

Write = Callable[[torch.Tensor, int], object]
Read = Callable[[torch.Tensor, int], object]


@pytest.fixture(params=["dense", "strided"])
def tensor(request: pytest.FixtureRequest, device: str) -> Iterator[torch.Tensor]:
    """The test runs on a side stream."""
    with torch.cuda.stream(torch.cuda.Stream()) if device == "cuda" else nullcontext():
        memory = torch.zeros(2 * ELEMENTS, device=device)
        yield memory[:ELEMENTS] if request.param == "dense" else memory[::2]


def hold_up(tensor: torch.Tensor) -> None:
    if tensor.is_cuda:
        torch.cuda._sleep(SLOW_CYCLES)


def assert_in_order(tensor: torch.Tensor, write: Write, read: Read) -> None:
    """Both calls take a tensor and the number of the round."""
    for number in ROUNDS:
        hold_up(tensor)
        tensor.fill_(number)
        write(tensor, number)
        tensor.fill_(-1)

        hold_up(tensor)
        earlier = tensor.clone()
        tensor.fill_(-2)
        read(tensor, number)
        later = tensor.clone()

        read(stored := torch.zeros(ELEMENTS), number)
        assert stored.unique().tolist() == [number], "the write has not kept its place"
        assert earlier.unique().tolist() == [-1], "the read has overtaken an earlier kernel"
        assert later.unique().tolist() == [number], "the read has not kept its place"


def test_put_and_get_into_keep_their_place(namespace: Namespace, tensor: torch.Tensor) -> None:
    assert_in_order(tensor, lambda it, n: namespace.put(str(n), it), lambda it, n: namespace.get_into(str(n), it))


def test_batches_keep_their_place(namespace: Namespace, tensor: torch.Tensor) -> None:
    def halves(whole: torch.Tensor, number: int) -> dict[str, torch.Tensor]:
        return {f"{number}/{index}": half for index, half in enumerate(whole.chunk(2))}

    assert_in_order(
        tensor, lambda it, n: namespace.put_many(halves(it, n)), lambda it, n: namespace.get_into_many(halves(it, n))
    )


def test_publish_and_read_into_keep_their_place(policy: Weights, tensor: torch.Tensor) -> None:
    def read(target: torch.Tensor, _: int) -> None:
        with policy.wait(timeout=TIMEOUT) as version:
            version.read_into({"w": target})

    assert_in_order(tensor, lambda it, n: policy.publish({"w": it}, step=n, dtype=torch.bfloat16), read)


def test_publish_async_keeps_its_place(policy: Weights, tensor: torch.Tensor) -> None:
    futures = {}

    def write(source: torch.Tensor, step: int) -> None:
        futures[step] = policy.publish_async({"w": source}, step=step)

    def read(target: torch.Tensor, step: int) -> None:
        with policy.open(futures[step].result(TIMEOUT)) as version:
            version.read_into({"w": target})

    assert_in_order(tensor, write, read)


def test_save_and_load_keep_their_place(run: Run, tensor: torch.Tensor) -> None:
    assert_in_order(
        tensor,
        lambda it, step: dcp.save({"w": it}, storage_writer=QuarryWriter(run, step)),
        lambda it, step: dcp.load({"w": it}, storage_reader=QuarryReader(run, step)),
    )


def test_async_save_keeps_its_place(run: Run, tensor: torch.Tensor) -> None:
    futures = {}

    def write(source: torch.Tensor, step: int) -> None:
        futures[step] = dcp.async_save({"w": source}, storage_writer=QuarryWriter(run, step))

    def read(target: torch.Tensor, step: int) -> None:
        futures[step].result(TIMEOUT)
        dcp.load({"w": target}, storage_reader=QuarryReader(run, step))

    assert_in_order(tensor, write, read)


@pytest.fixture
def loop() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture
def async_client(loop: asyncio.Runner, cluster: LocalCluster, path: None) -> Iterator[quarry_store.AsyncClient]:
    async def connect() -> quarry_store.AsyncClient:
        return await quarry_store.connect_async(cluster.file, timeout=TIMEOUT)

    client = loop.run(connect())
    yield client
    loop.run(client.close())


def test_values_keep_their_place_under_asyncio(
    loop: asyncio.Runner, async_client: quarry_store.AsyncClient, namespace: Namespace, tensor: torch.Tensor
) -> None:
    space = loop.run(async_client.namespace(namespace.name))
    assert_in_order(
        tensor, lambda it, n: loop.run(space.put(str(n), it)), lambda it, n: loop.run(space.get_into(str(n), it))
    )


def test_read_into_keeps_its_place_under_asyncio(
    loop: asyncio.Runner, async_client: quarry_store.AsyncClient, models: str, policy: Weights, tensor: torch.Tensor
) -> None:
    async def read(target: torch.Tensor) -> None:
        with await (await async_client.weights(models, "policy")).wait(timeout=TIMEOUT) as version:
            await version.read_into({"w": target})

    assert_in_order(tensor, lambda it, n: policy.publish({"w": it}, step=n), lambda it, _: loop.run(read(it)))
