"""Each class of tests shares one installation, and begins with an empty Kubernetes. Any test can also run alone."""

import os
import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("installed", "policies")

import manual  # noqa: E402
from commands import sh  # noqa: E402


def pytest_configure() -> None:
    if os.environ.get("KUBECONFIG") != f"{os.environ.get('TEST_CLUSTER')}/kubeconfig":
        raise pytest.UsageError("these tests delete namespaces, so they only run in the cluster of run.py")


@pytest.fixture(scope="class", autouse=True)
def empty_kubernetes() -> None:
    # Kubernetes may look at a namespace that still has pods only after half of their grace period.
    sh("kubectl -n quarry delete statefulsets,deployments --all --cascade=foreground")
    sh("kubectl delete namespace quarry engines --ignore-not-found; kubectl uncordon -l kubernetes.io/hostname")
    os.chdir(tempfile.mkdtemp(dir=Path.home()))
    manual.copy_deploy(Path.cwd())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the state of the pods to a failure, because they end with the run."""
    report = yield
    if report.failed:
        state = sh("""
            kubectl get pods --all-namespaces -o wide || true
            for namespace in quarry engines; do
                kubectl -n $namespace events --types Warning | tail || true
                kubectl -n $namespace logs -l app.kubernetes.io/name --prefix --tail 15 --ignore-errors || true
            done
        """)
        report.sections.append(("pods", state))
    return report
