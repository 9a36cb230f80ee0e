"""Fixtures of the file system's tests."""

import json
import uuid

import fsspec
import pytest

from quarry_store import Client, LocalCluster, Objects


@pytest.fixture
def fs(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> fsspec.AbstractFileSystem:
    """The file system that a bare URL gets, also in a child process."""
    monkeypatch.setenv("QUARRY_CLUSTER", str(cluster.file))
    monkeypatch.setenv("FSSPEC_QUARRY", json.dumps({"timeout": 60}))
    monkeypatch.setitem(fsspec.config.conf, "quarry", {"timeout": 60})
    return fsspec.filesystem("quarry")


@pytest.fixture
def once(client: Client) -> Objects:
    return client.create_objects(uuid.uuid4().hex)


@pytest.fixture
def mutable(client: Client) -> Objects:
    return client.create_objects(uuid.uuid4().hex, overwrite=True)
