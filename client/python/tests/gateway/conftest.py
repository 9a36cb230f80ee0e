"""Clients of the shared cluster's gateway."""

from collections.abc import Iterator
from typing import Any

import pytest
from s3_rig import ISOLATED, connect, new_bucket

from quarry_store import LocalCluster, LocalGateway


@pytest.fixture(scope="module", autouse=True)
def _isolated() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in ISOLATED.items():
            patch.setenv(name, value)
        yield


@pytest.fixture(scope="module")
def gateway(cluster: LocalCluster) -> LocalGateway:
    assert cluster.gateway
    return cluster.gateway


@pytest.fixture(scope="module")
def s3(gateway: LocalGateway) -> Any:
    return connect(gateway)


@pytest.fixture
def bucket(s3: Any) -> str:
    return new_bucket(s3)
