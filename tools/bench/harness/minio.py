"""Starts the MinIO server that a benchmark compares Quarry's objects with. It has one drive, and syncs each put."""

import os
import secrets
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from .network import LOOPBACK, free_ports
from .processes import Host
from .waits import TIMEOUT

EMULATORS = Path(__file__).resolve().parents[2] / "dev/emulators"


class Login(NamedTuple):
    """How an S3 client reaches MinIO or Quarry's gateway."""

    endpoint: str
    access_key: str
    secret_key: str


def install_minio() -> None:
    """Needs the network, unless MinIO is installed."""
    subprocess.run([EMULATORS, "install", "stores"], check=True)


def minio_version() -> str:
    return subprocess.check_output([EMULATORS, "minio-version"], text=True, timeout=TIMEOUT).strip()


def start_minio(cleanup: ExitStack, folder: Path) -> Login:
    """Returns once the server listens. It keeps the objects that `folder` has."""
    [port] = free_ports(1)
    login = Login(f"http://{LOOPBACK}:{port}", "bench", secrets.token_hex(16))
    folder.mkdir(exist_ok=True)
    keys = {"STORE_KEY_ID": login.access_key, "STORE_SECRET": login.secret_key}
    host = Host(cleanup, log_folder=folder, environment=os.environ | keys)
    host.start("minio", EMULATORS, "minio", str(port), folder, stop="terminate").wait_for_port(LOOPBACK, port)
    return login
