from collections.abc import Iterator

import pytest

from losses.driver import local_cluster
from losses.world import Site


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with local_cluster(tmp_path_factory.mktemp("losses")) as cluster:
        site = Site(*cluster)
        with site.client:
            yield site
