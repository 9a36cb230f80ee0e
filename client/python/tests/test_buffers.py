"""Buffers, arrays and tensors as sources and targets."""

import array
import ctypes
import mmap
import tracemalloc

import numpy as np
import pytest
import torch

import limited
import quarry_store as qs
from quarry_store import Client, LocalCluster, Namespace
from quarry_store._native import SharedMemory
from support import MIB, eventually, payload

DEVICES = ["cpu", "cuda"] if torch.cuda.is_available() else ["cpu"]


def test_any_item_type_can_be_written_and_read(namespace: Namespace) -> None:
    data = payload(1, 64)
    namespace.put("key", data)
    arrays = [np.empty(64, "u1").view(dtype).reshape(2, -1) for dtype in ("f2", ">i4", "c16", "M8[s]", [("Oh", "f8")])]
    for buffer in [*arrays, memoryview((ctypes.c_ubyte * 64)()), array.array("d", [0] * 8), mmap.mmap(-1, 64)]:
        assert namespace.get_into("key", buffer) == 64
        namespace.put("copy", buffer, replace=True)
        assert namespace.get("copy") == data


def test_strided_arrays_are_stored_in_c_order(namespace: Namespace) -> None:
    matrix = np.arange(24).reshape(4, 6)
    for strided in (matrix.T, matrix[::-1, ::2], np.float32(7)):
        namespace.put("key", strided, replace=True)
        assert namespace.get("key") == strided.tobytes()


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn, torch.complex64, torch.bool])
def test_tensors_of_any_type_and_stride_make_a_round_trip(
    namespace: Namespace, device: str, dtype: torch.dtype
) -> None:
    matrix = torch.arange(64, device=device).reshape(8, 8).to(dtype)
    for tensor in (matrix, matrix.T, matrix[3:], matrix[1, 1], matrix[:0], matrix.conj()):
        namespace.put("key", tensor, replace=True)
        for target in (torch.zeros_like(tensor), torch.zeros(tensor.shape, dtype=dtype, device=device)):
            assert namespace.get_into("key", target) == tensor.nbytes
            assert target.tolist() == tensor.tolist()


@pytest.mark.parametrize("device", DEVICES)
def test_a_short_value_leaves_the_rest_of_a_tensor_alone(namespace: Namespace, device: str) -> None:
    namespace.put("key", torch.ones(3, requires_grad=True))
    for target in (torch.full((2, 2), 9.0, device=device), torch.full((2, 2), 9.0, device=device).T):
        assert namespace.get_into("key", target.requires_grad_()) == 12
        assert target.tolist() == [[1, 1], [1, 9]]


def test_python_allocates_no_copy_of_a_value(namespace: Namespace) -> None:
    source, target = np.ones(MIB), np.zeros(MIB)
    tracemalloc.start()
    namespace.put("key", source)
    namespace.get_into("key", target)
    value = namespace.get("key")
    first, second = np.frombuffer(value), np.frombuffer(value)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < MIB
    assert np.shares_memory(first, second)
    assert not first.flags.writeable
    assert first.sum() == target.sum() == MIB


def test_reads_fill_any_part_of_registered_memory(client: Client, namespace: Namespace) -> None:
    pool = memoryview(bytearray(3 * MIB))
    client.register(pool[: 2 * MIB])
    data = payload(1, 3 * MIB)
    namespace.put_many({"a": data[:7], "b": data[7:MIB], "all": data})
    assert namespace.get_into_many({"a": pool[:7], "b": pool[7:MIB]}) == [7, MIB - 7]
    assert pool.tobytes() == data[:MIB] + bytes(2 * MIB)
    # This buffer starts at the registered address, but is longer.
    assert (namespace.get_into("all", pool), pool.tobytes()) == (3 * MIB, data)


@pytest.mark.skipif(limited.IS_ON, reason="a limited client gets no local path")
def test_shared_memory_is_a_source_and_a_target_on_the_local_path(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUARRY_LOCAL_PATH", "auto")
    size = 3 * MIB + 1
    data, pool = payload(1, size), np.frombuffer(SharedMemory(2 * size), np.uint8)
    with cluster.connect(timeout=60) as client:
        namespace = client.create_namespace(limited.fresh_name(), copies=1)
        client.register(pool[1:])

        def makes_a_local_round_trip() -> bool:
            before = client.stats().local_bytes
            pool[:] = np.frombuffer(data + bytes(size), np.uint8)
            namespace.put("key", pool[:size], replace=True)
            assert (namespace.get_into("key", pool[size:]), pool.tobytes() == data * 2) == (size, True)
            return client.stats().local_bytes - before >= 2 * size

        eventually(makes_a_local_round_trip)
    with pytest.raises(OSError, match="zero bytes"):
        SharedMemory(0)


def test_a_buffer_can_be_resized_after_its_call(namespace: Namespace) -> None:
    buffer = bytearray(MIB)
    namespace.put("key", buffer)
    buffer.append(0)
    assert namespace.get_into("key", buffer) == MIB
    buffer.clear()


def test_unsuitable_targets_are_refused(namespace: Namespace) -> None:
    namespace.put("key", b"12345678")
    for target, cause in [(bytes(8), "read-only"), (np.zeros(8)[::2], "contiguous"), (bytearray(7), "has 8 bytes")]:
        with pytest.raises(qs.InvalidArgumentError, match=cause):
            namespace.get_into("key", target)
    for target in (np.empty(8, object), torch.eye(8).to_sparse(), torch.empty(8, device="meta")):
        with pytest.raises(TypeError):
            namespace.get_into("key", target)
    with pytest.raises(qs.InvalidArgumentError, match="overlap"):
        namespace.get_into_many([("key", bytearray(8))] * 2)
