import pytest

import limited
from quarry_store import Client, Weights
from support import MIB


@pytest.fixture
def models(client: Client) -> str:
    return client.create_namespace(limited.fresh_name(), memory=True, quota_bytes=64 * MIB).name


@pytest.fixture
def policy(client: Client, models: str) -> Weights:
    return client.weights(models, "policy")
