"""Fixtures. Every test talks to real processes."""

import uuid
from collections.abc import Generator, Iterator

import pytest

import quarry_store
from quarry_store import Client, LocalCluster, Namespace

REPORTED_LOG_LINES = 40


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the ends of the nodes' logs to the report of a failed test, because they are deleted with their cluster."""
    report = yield
    if report.failed:
        for fixture in item.funcargs.values():
            if isinstance(fixture, LocalCluster):
                for log in sorted(fixture.file.parent.glob("*/log")):
                    lines = log.read_text(errors="replace").splitlines()
                    report.sections.append((f"the end of {log}", "\n".join(lines[-REPORTED_LOG_LINES:])))
    return report


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("QUARRY_CLUSTER", "QUARRY_CREDENTIALS", "QUARRY_HOST", "QUARRY_ZONE"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(scope="session")
def cluster() -> Iterator[LocalCluster]:
    """A cluster that tests share and must not disturb."""
    with quarry_store.up(memory="2GiB", gateway=True) as cluster:
        yield cluster


@pytest.fixture
def own_cluster() -> Iterator[LocalCluster]:
    """A cluster for one test, with the namespaces `kv` (two copies) and `single` (one copy)."""
    with quarry_store.up() as cluster:
        with cluster.connect() as client:
            client.create_namespace("kv")
            client.create_namespace("single", copies=1)
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with cluster.connect(timeout=60) as client:
        yield client


@pytest.fixture
def namespace(client: Client) -> Namespace:
    """An empty cache namespace in the shared cluster."""
    return client.create_namespace(uuid.uuid4().hex)
