"""fsspec's own tests of a file system, on a namespace with overwrite. `tools/test --long` runs them."""

import posixpath
import uuid
from collections.abc import Callable

import fsspec
import pytest
from fsspec.tests import abstract

from quarry_store import LocalCluster


@pytest.fixture(scope="module")
def root(cluster: LocalCluster) -> str:
    with cluster.connect(timeout=60) as client:
        return client.create_objects(uuid.uuid4().hex, overwrite=True, origin=None, copies=1).name


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self, cluster: LocalCluster) -> fsspec.AbstractFileSystem:
        return fsspec.filesystem("quarry", cluster=str(cluster.file), timeout=60)

    @pytest.fixture
    def fs_path(self, root: str) -> str:
        return f"{root}/{uuid.uuid4().hex}"

    @pytest.fixture
    def fs_join(self) -> Callable[..., str]:
        return posixpath.join

    @pytest.fixture
    def supports_empty_directories(self) -> bool:
        return False


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass
