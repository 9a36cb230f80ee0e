"""The asyncio API."""

import asyncio
import gc

import pytest

import quarry_store as qs
from quarry_store import LocalCluster, Namespace
from support import MIB, frozen, nodes, payload


def test_async_classes_have_the_methods_of_the_blocking_ones() -> None:
    for name in ["Client", "Namespace", "Pin", "Objects"]:
        pair = getattr(qs, name), getattr(qs, f"Async{name}")
        blocking, awaitable = ({name for name in dir(it) if not name.startswith("_")} for it in pair)
        assert blocking == awaitable


def test_calls_run_concurrently_and_a_client_outlives_its_loop(cluster: LocalCluster, namespace: Namespace) -> None:
    client = asyncio.run(qs.connect_async(cluster.file, timeout=60))
    values = {f"{number:03}": payload(number, 5000) for number in range(200)}

    async def main() -> None:
        async with client:
            space = await client.namespace(namespace.name)
            await asyncio.gather(*(space.put(key, data) for key, data in values.items()))
            assert await asyncio.gather(*map(space.get, values)) == list(values.values())
            assert [key async for key in space.list()] == list(values)
            with pytest.raises(qs.AlreadyExistsError):
                await space.put("000", b"")
            async with await space.pin("000") as pin:
                assert await space.delete("000")
                assert await pin.get("000") == values["000"]

    asyncio.run(main())


@pytest.mark.parametrize("is_registered", [False, True])
def test_a_cancelled_get_never_writes_its_buffer_later(own_cluster: LocalCluster, is_registered: bool) -> None:
    async def main() -> None:
        async with await qs.connect_async(own_cluster.file) as client:
            space, buffer = await client.namespace("single"), bytearray(MIB)
            if is_registered:
                client.register(buffer)
            await space.put("key", payload(1, MIB))
            await space.get("key")
            with frozen(nodes(own_cluster, "data")), pytest.raises(TimeoutError):
                await asyncio.wait_for(space.get_into("key", buffer), 0.3)
            # A read that was still in flight would complete before this one.
            assert await space.get("key") == payload(1, MIB)
            assert not any(buffer)

    asyncio.run(main())


def test_a_cancelled_put_releases_its_buffer(own_cluster: LocalCluster) -> None:
    async def main() -> None:
        async with await qs.connect_async(own_cluster.file, timeout=60) as client:
            space, buffer = await client.namespace("single"), bytearray(payload(1, MIB))
            await space.put("{tag}first", buffer)
            with frozen(nodes(own_cluster, "data")):
                put = asyncio.create_task(space.put("{tag}second", buffer))
                assert not (await asyncio.wait([put], timeout=0.1))[0]
                put.cancel()
                await asyncio.wait([put])
                # The traceback of the cancellation holds a view.
                del put
                gc.collect()
                buffer.clear()
            await space.put("{tag}second", payload(2, MIB))
            assert await space.get("{tag}second") == payload(2, MIB)

    asyncio.run(main())


def test_cancelling_reads_fails_no_other_read(own_cluster: LocalCluster) -> None:
    async def main() -> None:
        async with await qs.connect_async(own_cluster.file, timeout=60) as client:
            space = await client.namespace("single")
            await space.put("key", b"value")
            await space.get("key")
            with frozen(nodes(own_cluster, "data")):
                other = asyncio.create_task(space.get("key"))
                for _ in range(5):
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(space.get_into("key", bytearray(5)), 0.05)
            assert await other == b"value"

    asyncio.run(main())
