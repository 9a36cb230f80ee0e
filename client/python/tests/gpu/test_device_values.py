"""Puts from tensors on a device, and gets into them."""

import asyncio

import torch

import quarry_store
from device_tensors import Tensors, assert_equal, bytes_of, noise, state, strided_zeros, zeros
from quarry_store import LocalCluster, Namespace


def values(seed: int, device: str) -> Tensors:
    numbers = noise(seed, 6, 5, device=device, dtype=torch.complex64)
    return state(seed, device) | {"conjugate": numbers.conj(), "negated": numbers.conj().imag}


def sizes(tensors: Tensors) -> list[int]:
    return [it.nbytes for it in tensors.values()]


def test_a_put_stores_the_elements_in_c_order(namespace: Namespace, device: str) -> None:
    for key, tensor in values(1, device).items():
        namespace.put(key, tensor)
        assert bytes(namespace.get(key)) == bytes_of(tensor), key


def test_a_get_fills_a_tensor_of_any_form(namespace: Namespace, device: str) -> None:
    expected = values(1, device)
    namespace.put_many({key: bytes_of(it) for key, it in expected.items()})
    for targets in (zeros(expected), strided_zeros(expected), values(2, device)):
        assert [namespace.get_into(key, it) for key, it in targets.items()] == sizes(expected)
        assert_equal(targets, expected)


def test_batches_mix_all_forms(namespace: Namespace, device: str) -> None:
    expected = values(1, device)
    namespace.put_many(expected)
    for targets in (zeros(expected), strided_zeros(expected), values(2, device)):
        assert namespace.get_into_many(targets) == sizes(expected)
        assert_equal(targets, expected)


def test_a_batch_fills_the_rows_of_one_tensor(namespace: Namespace, device: str) -> None:
    rows = noise(1, 300, 250_001 if device == "cuda" else 101, device=device)
    found = torch.zeros_like(rows)
    namespace.put_many({str(number): row for number, row in enumerate(rows)})
    namespace.get_into_many({str(number): row for number, row in enumerate(found)})
    assert torch.equal(found, rows)


def test_a_short_value_leaves_the_rest_of_a_tensor_alone(namespace: Namespace, device: str) -> None:
    # The value ends inside an element.
    value = bytes(range(1, 11))
    namespace.put("key", value)
    for target in (noise(1, 3, 4, device=device), noise(1, 3, 4, device=device).T):
        before = bytes_of(target)
        assert namespace.get_into("key", target) == len(value)
        assert bytes_of(target) == value + before[len(value) :]


def test_a_missing_key_does_not_disturb_its_batch(namespace: Namespace, device: str) -> None:
    expected = noise(1, 100, device=device)
    namespace.put("present", expected)
    targets = {key: torch.zeros_like(expected) for key in ("absent", "present")}
    assert namespace.get_into_many(targets) == [None, expected.nbytes]
    assert torch.equal(targets["present"], expected)


def test_concurrent_tasks_move_their_own_tensors(cluster: LocalCluster, namespace: Namespace, device: str) -> None:
    async def one_by_one(space: quarry_store.AsyncNamespace, seed: int) -> None:
        expected = values(seed, device)
        targets = strided_zeros(expected)
        for key, tensor in expected.items():
            await space.put(f"{seed}/{key}", tensor)
            assert await space.get_into(f"{seed}/{key}", targets[key]) == tensor.nbytes
        assert_equal(targets, expected)

    async def as_batch(space: quarry_store.AsyncNamespace, seed: int) -> None:
        expected = {f"{seed}/{key}": it for key, it in values(seed, device).items()}
        await space.put_many(expected)
        targets = zeros(expected)
        assert await space.get_into_many(targets) == sizes(expected)
        assert_equal(targets, expected)

    async def main() -> None:
        async with await quarry_store.connect_async(cluster.file, timeout=60) as client:
            space = await client.namespace(namespace.name)
            await asyncio.gather(one_by_one(space, 1), one_by_one(space, 2), as_batch(space, 3), as_batch(space, 4))

    asyncio.run(main())
