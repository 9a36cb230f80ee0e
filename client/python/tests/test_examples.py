"""The programs in `examples`. Each runs twice, because a user's second run finds what the first one left."""

import os
import subprocess
import sys

import pytest

from quarry_store import LocalCluster
from support import ROOT

EXAMPLES = ROOT / "client/python/examples"
OUTPUTS = {
    "counter.py": ["run numbers: [1, 2, 3, 4]\n", "run numbers: [5, 6, 7, 8]\n"],
    "large_object.py": ["step-100/model.bin is uploaded\nlayer 17 begins with b'\\x11\\x11'\nread 25165824 bytes\n"]
    * 2,
    "share_blocks.py": ["the first engine stored 4 blocks\nthe second engine loaded 3 of 4 blocks\n"] * 2,
}


@pytest.mark.parametrize("name", sorted(file.name for file in EXAMPLES.glob("*.py")))
def test_an_example_runs_twice(name: str, cluster: LocalCluster) -> None:
    environment = os.environ | {"QUARRY_CLUSTER": str(cluster.file)}
    for output in OUTPUTS[name]:
        assert subprocess.check_output([sys.executable, EXAMPLES / name], env=environment, text=True) == output
