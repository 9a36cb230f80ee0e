"""The stores of `breadth.py`, their clients, and the data that the cases move. All stores use the same disk."""

import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import cached_property
from itertools import count
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import numpy as np

from calls.s3 import Bucket, S3Error
from harness.minio import Login, start_minio
from harness.quarry import NAMESPACE, start_from_package
from harness.redis import start_redis
from harness.waits import STATE_TIMEOUT, TIMEOUT, attempts

from .timer import Timer

KIB, MIB = 1 << 10, 1 << 20
LARGE_BYTES = 256 * MIB
SMALL_BYTES = 2000
MEMORY_BYTES = 768 * MIB


class Rig:
    def __init__(self, cleanup: ExitStack, folder: Path) -> None:
        self.folder = folder
        self.timer = Timer()
        self.compare = self.timer.compare
        self.source = np.random.default_rng(1).integers(0, 256, LARGE_BYTES, "u1")
        self.target = np.ones(LARGE_BYTES, "u1")
        self._cleanup = cleanup
        self._stores = cleanup.enter_context(ExitStack())
        self._numbers = count()
        self._start_stores()
        self.client.create_objects(NAMESPACE, origin=None, copies=1, overwrite=True)
        self.client.create_namespace("values", copies=1)
        self._open_handles()
        self._wait_for_minio(self.minio.create)
        self._warm_up()

    @cached_property
    def redis_port(self) -> int:
        return start_redis(self._cleanup)

    def restart(self) -> None:
        """Restarts Quarry and MinIO, as after a reboot: neither has an object in memory."""
        self._stores.close()
        os.sync()
        uncache(*(it for it in self.folder.rglob("*") if it.is_file()))
        self._start_stores()
        self._open_handles()
        self._wait_for_minio(lambda: self.minio.keys("none"))
        self._warm_up()

    def new_name(self) -> str:
        """Returns a name for keys and files that no earlier round has used."""
        return f"case-{next(self._numbers)}"

    def has_source(self, _result: object) -> bool:
        """Checks a read into `target`, and prepares the next one."""
        is_equal = np.array_equal(self.source, self.target)
        self.target.fill(1)
        return is_equal

    def remove(self, name: str) -> None:
        """Deletes the objects below `name` in both stores."""
        self.objects.delete_prefix(f"{name}/")
        self.minio.delete_prefix(f"{name}/")

    def _start_stores(self) -> None:
        options = {"data_nodes": 1, "memory": MEMORY_BYTES, "gateway": True}
        self.cluster = start_from_package(self._stores, self.folder / "quarry", **options)
        os.environ["QUARRY_CLUSTER"] = str(self.cluster.file)
        self.client = self._stores.enter_context(self.cluster.connect(timeout=STATE_TIMEOUT))
        gateway = self.cluster.gateway
        assert gateway
        self.gateway_socket = gateway.socket
        self.gateway = Bucket(Login(gateway.endpoint, gateway.access_key, gateway.secret_key))
        self.minio = Bucket(start_minio(self._stores, self.folder / "minio"))

    def _open_handles(self) -> None:
        self.objects = self.client.objects(NAMESPACE)
        self.values = self.client.namespace("values")

    def _wait_for_minio(self, call: Callable[[], object]) -> None:
        """It listens before it serves."""
        for _ in attempts(STATE_TIMEOUT, pause=0.1):
            try:
                call()
                return
            except S3Error as error:
                last_error = error
        raise last_error

    def _warm_up(self) -> None:
        """Opens the connections, so that no case pays for them."""
        items = small_items(f"{self.new_name()}/", 32)
        self.objects.put_many(items)
        self.objects.get_many(list(items))
        self.gateway.get_many(items)
        self.minio.put_many(items)
        self.minio.get_many(items)


def small_items(prefix: str, number: int) -> dict[str, bytes]:
    return {f"{prefix}{at:05}": os.urandom(SMALL_BYTES) for at in range(number)}


def run(*command: str | Path, folder: Path | None = None, environment: dict[str, str] | None = None) -> bytes:
    """Returns the standard output."""
    with Popen(command, cwd=folder, env=os.environ | (environment or {}), stdout=PIPE, stderr=PIPE) as child:
        # With its own timeout, `subprocess` would poll for the end of the process, and lengthen short commands.
        watchdog = threading.Timer(TIMEOUT, child.kill)
        watchdog.daemon = True
        watchdog.start()
        output, errors = child.communicate()
        watchdog.cancel()
    if child.returncode:
        raise SystemExit(f"{command} failed with status {child.returncode}: {errors.decode(errors='replace')}")
    return output


def write_synced(path: Path, content: Any) -> None:
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fdatasync(file.fileno())


def uncache(*paths: Path) -> None:
    """Drops synced files from the page cache. Quarry reads its journal past that cache."""
    for path in paths:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
