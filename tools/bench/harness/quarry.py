"""Starts a benchmark's cluster on this machine, from a given `quarry` command or from the installed Python package."""

import json
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from .paths import use_fabric
from .processes import Host
from .waits import TIMEOUT

if TYPE_CHECKING:
    from quarry_store import LocalCluster

NAMESPACE = "bench"
# Seconds until Quarry can grant deleted memory again. That takes up to 12 s after reads.
QUARANTINE = 13


def start_from_command(host: Host, program: str, folder: Path, *options: str) -> dict[str, Any]:
    """Runs `quarry up` with `options`. Returns its report, in which "cluster" is the cluster file."""
    use_fabric()
    command = [program, "up", "--output=json", "--stop-on-eof", f"--dir={folder}", *options]
    return dict(json.loads(host.start("quarry", *command, stop="terminate", replies=True).read_line()))


def start_from_package(cleanup: ExitStack, folder: Path | None = None, **options: Any) -> "LocalCluster":
    """Calls `quarry_store.up` with `options`."""
    import quarry_store

    use_fabric()
    return cleanup.enter_context(quarry_store.up(folder, **options))


def start_cache(cleanup: ExitStack, memory_bytes: int) -> "LocalCluster":
    """Starts a cluster with one data node, and creates `NAMESPACE` with one copy."""
    cluster = start_from_package(cleanup, data_nodes=1, memory=memory_bytes)
    with cluster.connect() as client:
        client.create_namespace(NAMESPACE, copies=1)
    return cluster


def start_touched_cache(cleanup: ExitStack, memory_gib: int) -> Path:
    """Fills most of a new cache once, since the first touch of memory is slow in virtual machines. Returns its file."""
    cluster = start_cache(cleanup, memory_gib << 30)
    with cluster.connect() as client:
        space = client.namespace(NAMESPACE)
        keys = [str(number) for number in range(memory_gib * 850)]
        space.put_many(dict.fromkeys(keys, bytes(1 << 20)), timeout=TIMEOUT)
        space.delete_many(keys)
        time.sleep(QUARANTINE)
    return cluster.file


def empty_cache(cluster_file: Path) -> None:
    """Removes all values of `NAMESPACE`, and waits until their memory can be granted again."""
    import quarry_store

    with quarry_store.connect(cluster_file) as client:
        client.clear_namespace(NAMESPACE, timeout=TIMEOUT)
    time.sleep(QUARANTINE)


def limited_credentials(cluster_file: Path) -> Path:
    """Makes a writer's credentials that are limited to `NAMESPACE`, for a local cluster."""
    path, root = cluster_file.with_name("limited.pem"), cluster_file.with_name("root.key")
    limit = ["--role=writer", "--name=limited", f"--namespace={NAMESPACE}"]
    command = ["quarry", "keys", "client", f"--root={root}", *limit, f"--out={path}"]
    subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT)
    return path


def start_sharded_cache(cleanup: ExitStack, shards: int, copies: int, node_bytes: int) -> str:
    """Starts the `quarry` of the PATH with a data node per copy, creates `NAMESPACE`, and returns the cluster file."""
    import quarry_store

    folder = Path(cleanup.enter_context(TemporaryDirectory(prefix="quarry-")))
    layout = [f"--shards={shards}", f"--data-nodes={copies}", f"--region={node_bytes}"]
    file: str = start_from_command(Host(cleanup), "quarry", folder, *layout)["cluster"]
    with quarry_store.connect(file) as client:
        client.create_namespace(NAMESPACE, copies=copies)
    return file
