"""Limited credentials, and the switch `QUARRY_TEST_LIMITED`, under which the tests' clients have such.

The switch replaces a cluster's `client.pem`, so it also limits adapters, commands and child processes. A limited client
cannot be an administrator, so another client manages its namespaces.
"""

import os
import shutil
import subprocess
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import quarry_store
from quarry_store import AsyncClient, Client, LocalCluster
from quarry_store._cluster.local import find_command

IS_ON = "QUARRY_TEST_LIMITED" in os.environ
# The names that tests use in clusters of their own.
FIXED_NAMES = ("kv", "single", "saved", "models")

_upcoming_names = [uuid.uuid4().hex for _ in range(24)]
_clusters: list[LocalCluster] = []


def fresh_name() -> str:
    """A name for a namespace that no other test uses. The switch allows it to the current test."""
    _upcoming_names.append(uuid.uuid4().hex)
    return _upcoming_names.pop(0)


def limited_writer(cluster: LocalCluster, pem: Path, *namespaces: str) -> str:
    """Writes credentials that are limited to `namespaces`, and returns their path."""
    options = [f"--root={cluster.file.parent / 'root.key'}", "--role=writer", "--name=limited", f"--out={pem}"]
    options += [f"--namespace={name}" for name in namespaces]
    subprocess.run([find_command(), "keys", "client", *options], stdout=subprocess.DEVNULL, check=True)
    return str(pem)


def allow_upcoming_names() -> None:
    for cluster in _clusters:
        if cluster.file.exists():
            _limit(cluster)


def _limit(cluster: LocalCluster) -> None:
    limited_writer(cluster, cluster.file.with_name("client.pem"), *FIXED_NAMES, *_upcoming_names)


def _admin(client: Client | AsyncClient) -> Client:
    file = Path(client._link._settings.cluster)
    return quarry_store.connect(file, credentials=file.with_name("admin.pem"), timeout=60)


def _as_admin(method: Callable[..., Any], reopen: Callable[[Any, str], Any] | None = None) -> Callable[..., Any]:
    """`reopen` gives the limited client a handle of its own, or the awaitable of one."""

    def call(client: Client | AsyncClient, name: str, **options: object) -> Any:
        with _admin(client) as admin:
            result = method(admin, name, **options)
        return reopen(client, name) if reopen else result

    return call


def switch_on(patch: pytest.MonkeyPatch) -> None:
    enter = LocalCluster.__enter__

    def enter_and_limit(cluster: LocalCluster) -> LocalCluster:
        shutil.copy(cluster.file.with_name("client.pem"), cluster.file.with_name("admin.pem"))
        _limit(cluster)
        _clusters.append(cluster)
        return enter(cluster)

    patch.setattr(LocalCluster, "__enter__", enter_and_limit)
    for kind in (AsyncClient, Client):
        patch.setattr(kind, "create_namespace", _as_admin(Client.create_namespace, kind.namespace))
        patch.setattr(kind, "create_objects", _as_admin(Client.create_objects, kind.objects))
    for method in ("set_namespace", "clear_namespace", "delete_namespace"):
        patch.setattr(Client, method, _as_admin(getattr(Client, method)))
