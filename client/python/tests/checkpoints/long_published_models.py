"""Crosses every wrapper and placement with every family. `test_published_models.py` has a few of the cells."""

from collections.abc import Iterator

import pytest
import torch

import adapted_models
import limited
from quarry_store import Client, Weights
from ranks import Group
from support import MIB
from wrapped_models import FAMILIES, SETUPS, check, check_cast

ON_FOUR_RANKS = ["HSDP", "tensor parallel FSDP2"]


@pytest.fixture(scope="module")
def two() -> Iterator[Group]:
    with Group(2) as group:
        yield group


@pytest.fixture(scope="module")
def four() -> Iterator[Group]:
    with Group(4) as group:
        yield group


@pytest.fixture
def policy(client: Client) -> Iterator[Weights]:
    name = client.create_namespace(limited.fresh_name(), memory=True, quota_bytes=64 * MIB).name
    yield client.weights(name, "policy")
    client.delete_namespace(name)


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("setup", SETUPS)
def test_a_publish_equals_the_checkpoint_or_is_refused(
    request: pytest.FixtureRequest, policy: Weights, family: str, setup: str
) -> None:
    if (family, setup) == ("multimodal experts", "tensor parallel FSDP2"):
        pytest.skip("Transformers cannot load this family in that placement")
    request.getfixturevalue("four" if setup in ON_FOUR_RANKS else "two").run(check, policy, family, setup)


@pytest.mark.parametrize("family", ["tied", "experts", "multimodal"])
@pytest.mark.parametrize("setup", adapted_models.SETUPS)
def test_an_adapter_equals_that_of_save_pretrained(two: Group, policy: Weights, family: str, setup: str) -> None:
    two.run(adapted_models.check, policy, family, setup)


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_a_cast_gives_the_types_that_transformers_loads(
    two: Group, policy: Weights, family: str, dtype: torch.dtype
) -> None:
    two.run(check_cast, policy, family, dtype)
