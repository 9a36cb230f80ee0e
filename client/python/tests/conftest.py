"""Fixtures. Every test talks to real processes."""

import os
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

import limited
import quarry_store
from quarry_store import Client, LocalCluster, Namespace

REPORTED_LOG_LINES = 40
# The tests run on one host, where large transfers would bypass the fabric.
os.environ.setdefault("QUARRY_LOCAL_PATH", "off")


def _logs(cluster: LocalCluster) -> dict[Path, str]:
    return {log: log.read_text(errors="replace") for log in sorted(cluster.file.parent.glob("*/log"))}


def _log_ends(cluster: LocalCluster) -> list[tuple[str, str]]:
    """A title and the last lines of each node's log."""
    return [
        (f"the end of {log}", "\n".join(text.splitlines()[-REPORTED_LOG_LINES:]))
        for log, text in _logs(cluster).items()
    ]


def _fail_on_panic(cluster: LocalCluster) -> None:
    """Retries and the other nodes would hide a panic from the tests."""
    for log, text in _logs(cluster).items():
        _, found, panic = text.partition("panicked at")
        if found:
            pytest.fail(f"{log.parent.name} panicked at" + "\n".join(panic.splitlines()[:REPORTED_LOG_LINES]))


def _fail_on_exit(cluster: LocalCluster) -> None:
    if ended := [name for name, pid in cluster.pids.items() if not Path(f"/proc/{pid}").exists()]:
        logs = "\n".join(f"--- {title}\n{lines}" for title, lines in _log_ends(cluster))
        pytest.fail(f"these nodes have ended: {', '.join(ended)}\n{logs}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the ends of the nodes' logs to the report of a failed test, because they are deleted with their cluster."""
    report = yield
    if report.failed:
        for fixture in item.funcargs.values():
            if isinstance(fixture, LocalCluster):
                report.sections += _log_ends(fixture)
    return report


@pytest.fixture(autouse=True, scope="session")
def _check_every_cluster() -> Iterator[None]:
    """Looks for panics at the end of every cluster's `with` block, also if a test has started it by itself."""
    leave = LocalCluster.__exit__

    def check_and_leave(cluster: LocalCluster, *exception: object) -> None:
        try:
            _fail_on_panic(cluster)
        finally:
            leave(cluster, *exception)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalCluster, "__exit__", check_and_leave)
        yield


@pytest.fixture(autouse=limited.IS_ON, scope="session")
def _limit_every_cluster() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        limited.switch_on(patch)
        yield


@pytest.fixture(autouse=limited.IS_ON)
def _allow_the_names_of_this_test() -> None:
    limited.allow_upcoming_names()


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("QUARRY_CLUSTER", "QUARRY_CREDENTIALS", "QUARRY_HOST", "QUARRY_ZONE", "QUARRY_PLACEMENT"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(scope="session")
def cluster() -> Iterator[LocalCluster]:
    """A cluster that tests share and must not disturb."""
    with quarry_store.up(memory="2GiB", gateway=True) as cluster:
        yield cluster
        _fail_on_exit(cluster)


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
    return client.create_namespace(limited.fresh_name())
