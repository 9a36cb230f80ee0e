"""Publishing weights from a device, and reading them into it."""

import asyncio
import os

import pytest
import torch
import torch.distributed as dist

import quarry_store
from device_tensors import Tensors, assert_equal, cast, large, noise, overwrite, state, strided_zeros, zeros
from host_memory import Peak
from quarry_store import InvalidArgumentError, LocalCluster, Slice, Weights
from quarry_store._weights import adapters
from quarry_store._weights.survey import Survey
from support import MIB

TIMEOUT = 60


def read(policy: Weights, targets: Tensors) -> Tensors:
    with policy.wait(timeout=TIMEOUT) as version:
        version.read_into(targets)
    return targets


def tied_module(seed: int, device: str) -> torch.nn.Module:
    torch.manual_seed(seed)
    module = torch.nn.Sequential(torch.nn.Embedding(50, 8), torch.nn.Linear(8, 50)).to(device)
    module[1].weight = module[0].weight
    return module


@pytest.mark.usefixtures("group")
def test_each_version_fills_dense_and_strided_tensors(policy: Weights, device: str) -> None:
    for step in (1, 2):
        policy.publish(expected := state(10 * step, device), step=step)
        assert_equal(read(policy, zeros(expected)), expected)
        assert_equal(read(policy, strided_zeros(expected)), expected)


@pytest.mark.usefixtures("group")
def test_publish_and_read_cast_as_torch_does(policy: Weights, device: str) -> None:
    policy.publish(state(1, device), step=1, dtype=torch.bfloat16)
    stored = cast(state(1, device), torch.bfloat16)
    for expected in (stored, cast(stored, torch.float32), cast(stored, torch.float16)):
        assert_equal(read(policy, zeros(expected)), expected)
        assert_equal(read(policy, strided_zeros(expected)), expected)


@pytest.mark.usefixtures("group")
def test_a_trainer_goes_on_while_publish_async_sends(policy: Weights, device: str) -> None:
    futures = []
    for step in (1, 2):
        futures.append(policy.publish_async(model := state(10 * step, device), step=step, dtype=torch.bfloat16))
        overwrite(model)
        if dist.is_initialized():
            dist.all_reduce(model["matrix"])

    for step, future in enumerate(futures, 1):
        expected = cast(state(10 * step, device), torch.bfloat16)
        with policy.open(future.result(TIMEOUT)) as version:
            version.read_into(found := zeros(expected))
        assert version.step == step
        assert_equal(found, expected)


@pytest.mark.usefixtures("group")
def test_a_tied_weight_is_stored_once_and_fills_both_its_uses(policy: Weights, device: str) -> None:
    trained, served = tied_module(1, device), tied_module(2, device)
    policy.publish(trained, step=1)
    with policy.wait(timeout=TIMEOUT) as version:
        assert sorted(version.tensors) == ["0.weight", "1.bias"]
        version.read_into(served)
    assert_equal(served.state_dict(), trained.state_dict())

    # A state dict has both names.
    policy.publish(trained.state_dict(), step=2, force=True)
    assert_equal(read(policy, tied_module(3, device).state_dict()), trained.state_dict())


@pytest.mark.usefixtures("group")
def test_slices_of_rows_are_read_as_slices_of_columns(policy: Weights, device: str) -> None:
    whole = noise(1, 700, 900, device=device)
    policy.publish({"w": [Slice(whole[:301], (0, 0), whole.shape), Slice(whole[301:], (301, 0), whole.shape)]}, step=1)
    found = torch.zeros_like(whole)
    with policy.wait(timeout=TIMEOUT) as version:
        version.read_into({"w": [Slice(found[:, it : it + 200], (0, it), whole.shape) for it in (0, 450)]})
    whole[:, 200:450] = whole[:, 650:] = 0
    assert torch.equal(found, whole)


@pytest.mark.usefixtures("group")
def test_concurrent_tasks_read_a_version(cluster: LocalCluster, models: str, policy: Weights, device: str) -> None:
    policy.publish(expected := state(1, device), step=1)
    plain, widened = zeros(expected), strided_zeros(cast(expected, torch.float64))

    async def main() -> None:
        async with await quarry_store.connect_async(cluster.file, timeout=TIMEOUT) as client:
            with await (await client.weights(models, "policy")).wait(timeout=TIMEOUT) as version:
                await asyncio.gather(version.read_into(plain), version.read_into(widened))

    asyncio.run(main())
    assert_equal(plain, expected)
    assert_equal(widened, cast(expected, torch.float64))


@pytest.mark.parametrize(("element", "cause"), [(float("nan"), "it has NaN"), (-1e6, "not finite in torch.float16")])
def test_one_bad_element_is_found_on_the_device(policy: Weights, device: str, element: float, cause: str) -> None:
    model = state(1, device) | {"large": large(2, device).T}
    model["large"][-1, -2] = element
    with pytest.raises(InvalidArgumentError, match=f"'large' .*{cause}"):
        policy.publish(model, step=1, dtype=torch.float16)


def test_a_checksum_is_the_same_on_the_device_and_on_the_host(device: str) -> None:
    checksums = []
    for place in device, "cpu":
        survey = Survey()
        for name, tensor in state(1, device).items():
            survey.checksum(name, tensor.to(place))
        checksums.append(survey.finish().checksums)
    assert checksums[0] == checksums[1]


def test_lora_is_merged_into_a_slice_in_pieces(device: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapters, "_PIECE_ELEMENTS", 100)
    base, left, right = (noise(*it, device=device) for it in [(1, 40, 30), (2, 40, 4), (3, 4, 30)])
    found, own = torch.empty(25, 20), Slice(base[15:, 10:], (15, 10), base.shape)
    with torch.autocast(device):
        for target, piece in adapters.merged(found, own, [adapters.Factors(left, right, 3)]):
            assert piece.numel() <= 100
            target.copy_(piece)
    torch.testing.assert_close(found, (base + 3 * left @ right)[15:, 10:].cpu())


def test_large_tensors_move_in_pieces_through_bounded_host_memory(policy: Weights, device: str) -> None:
    model = {"dense": large(1, device), "cast and strided": large(2, device, torch.float32).T}
    expected = {name: it.to(torch.bfloat16, copy=True) for name, it in model.items()}
    future = policy.publish_async(model, step=1, dtype=torch.bfloat16)
    overwrite(model)
    future.result(TIMEOUT)

    dense = zeros(expected)
    with Peak(os.getpid()) as memory:
        read(policy, dense)
        read(policy, model)
    # The reference allows 256 MiB of slots and 512 MiB of windows. On a GPU, the model has 1,200 MiB.
    assert memory.growth() < 800 * MIB
    assert_equal(dense, expected)
    assert_equal(cast(model, torch.bfloat16), expected)
