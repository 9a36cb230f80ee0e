"""Runs each test on the CPU, and on a GPU if there is one. `tools/test-gpu` selects one by `QUARRY_TEST_DEVICE`."""

import os
from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist

import limited
from quarry_store import Client, LocalCluster, Run, Weights

if "QUARRY_TEST_DEVICE" in os.environ:
    DEVICES = [os.environ["QUARRY_TEST_DEVICE"]]
else:
    DEVICES = ["cpu", "cuda"] if torch.cuda.is_available() else ["cpu"]
# Bytes may reach a GPU in another way on the local path. For the CPU, the long suite `local` covers that.
PATHS = {"fabric": "off", "local": "auto"} if "cuda" in DEVICES else {"default": os.environ["QUARRY_LOCAL_PATH"]}


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Prints a failure at once, because a run on a borrowed GPU may be cut off before its summary."""
    if report.failed and "QUARRY_TEST_DEVICE" in os.environ:
        causes = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
        print("", report.nodeid, *causes[:40], sep="\n", flush=True)


@pytest.fixture(scope="module", params=DEVICES)
def device(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(params=PATHS)
def path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Applies to the clients that connect during the test."""
    monkeypatch.setenv("QUARRY_LOCAL_PATH", PATHS[request.param])


@pytest.fixture
def client(cluster: LocalCluster, path: None) -> Iterator[Client]:
    with cluster.connect(timeout=60) as client:
        yield client


@pytest.fixture(scope="module", params=["no group", "one rank"])
def group(request: pytest.FixtureRequest, device: str) -> Iterator[None]:
    """A trainer's default process group. On a GPU it has only NCCL, which cannot send tensors in host memory."""
    if request.param == "no group":
        yield
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        patch.setenv("NCCL_SOCKET_IFNAME", "lo")
        dist.init_process_group("nccl" if device == "cuda" else "gloo", store=dist.HashStore(), rank=0, world_size=1)
        yield
        dist.destroy_process_group()


@pytest.fixture
def models(client: Client) -> Iterator[str]:
    name = client.create_namespace(limited.fresh_name(), memory=True, copies=1, quota_bytes=2 << 30).name
    yield name
    # The shared cluster never evicts these values.
    client.delete_namespace(name)


@pytest.fixture
def policy(client: Client, models: str) -> Weights:
    return client.weights(models, "policy")


@pytest.fixture
def run(client: Client) -> Run:
    return Run(client.create_objects(limited.fresh_name(), origin=None, copies=1), "run")
