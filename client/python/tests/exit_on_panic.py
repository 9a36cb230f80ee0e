"""Runs before a script that starts its own cluster, and fails the script if one of the nodes has panicked."""

import os
import sys

from quarry_store import LocalCluster

_close = LocalCluster.close


def _check_and_close(cluster: LocalCluster) -> None:
    logs = [log.read_text(errors="replace") for log in cluster.file.parent.glob("*/log")]
    _close(cluster)
    if panicked := [log for log in logs if "panicked at" in log]:
        print(*panicked, file=sys.stderr, flush=True)
        # An exception at the interpreter's exit would not change its status.
        os._exit(1)


LocalCluster.close = _check_and_close
