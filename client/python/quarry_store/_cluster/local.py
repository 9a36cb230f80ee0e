"""A cluster on this machine, for tests and notebooks."""

import atexit
import json
import os
import selectors
import subprocess
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from shutil import rmtree, which
from tempfile import TemporaryFile, mkdtemp
from typing import IO, Any, Self, Unpack

from .._core.link import open_connection
from .._core.settings import Location, Options, Settings
from ..errors import ConfigurationError, DeadlineError
from .client import Client

_STOP_TIMEOUT = 30.0


@dataclass(frozen=True)
class LocalGateway:
    """How S3 clients reach a local cluster. The key and the socket have the role admin."""

    endpoint: str
    """The URL to pass to an S3 client."""
    socket: str
    """The path of the gateway's Unix socket."""
    access_key: str
    """The ID of the S3 key."""
    secret_key: str = field(repr=False)
    """Its secret."""


class LocalCluster:
    """The cluster of `up`. It runs until `close`, the end of its `with` block, or the end of this process."""

    file: Path
    """The cluster file, with admin credentials. Other processes can connect through it."""
    origin_folder: Path
    """The root of `folder://` origins: `folder://NAME` uploads an object to `origin_folder / NAME / KEY`."""
    pids: dict[str, int]
    """The process ID of each node, by name."""
    gateway: LocalGateway | None
    """The S3 server, if `up` was asked for one."""

    def __init__(self, report: dict[str, Any], cleanup: ExitStack) -> None:
        self.file = Path(report["cluster"])
        self.origin_folder = Path(report["origin_folder"])
        self.pids = {process["name"]: process["pid"] for process in report["processes"]}
        self.gateway = LocalGateway(**report["gateway"]) if "gateway" in report else None
        self._cleanup = cleanup
        self._owner = os.getpid()
        atexit.register(self.close)

    def connect(self, **options: Unpack[Options]) -> Client:
        """Like `quarry_store.connect`, but ignores `$QUARRY_CLUSTER` and `$QUARRY_CREDENTIALS`."""
        settings = Settings(str(self.file), **options)
        return Client(open_connection(settings).wait(), settings)

    def close(self) -> None:
        """Stops the nodes and removes a temporary folder. Does nothing in a forked child."""
        if os.getpid() == self._owner:
            self._cleanup.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<LocalCluster {str(self.file)!r}>"


def up(
    directory: Location | None = None,
    *,
    data_nodes: int | None = None,
    memory: int | str | None = None,
    timeout: float = 120.0,
    gateway: bool = False,
) -> LocalCluster:
    """Starts three meta nodes and, by default, two data nodes with 256 MiB of `memory` each, on loopback.

    A value must be smaller than a sixteenth of `memory`, and than 64 MiB. Without `directory` the cluster is temporary.
    A `directory` that holds a cluster is reopened with its settings, durable values and objects, and its `memory` can
    only grow. One on tmpfs takes no durable data.
    With `gateway`, the cluster also serves S3.

    `memory` is a number of bytes, or a size such as "1GiB". A cluster that fails to start raises `ConfigurationError`,
    and one that is not ready after `timeout` seconds `DeadlineError`.
    """
    with ExitStack() as cleanup:
        command = [find_command(), "up", "--output=json", "--stop-on-eof"]
        if directory is None:
            directory = mkdtemp(prefix="quarry-")
            cleanup.callback(rmtree, directory, ignore_errors=True)
            command.append("--allow-volatile")
        command.append(f"--dir={Path(directory).expanduser().absolute()}")
        if memory is not None:
            command.append(f"--region={memory}")
        if data_nodes is not None:
            command.append(f"--data-nodes={data_nodes}")
        if gateway:
            command.append("--gateway")
        log = cleanup.enter_context(TemporaryFile())
        # In its own session, the cluster survives the Ctrl-C that interrupts a notebook's cell.
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, start_new_session=True
        )
        cleanup.enter_context(process)
        cleanup.callback(_stop, process)
        return LocalCluster(_read_report(process, log, timeout), cleanup.pop_all())


def find_command() -> str:
    """Returns the `quarry` command of this package, which is on the PATH only in an activated environment."""
    # `pip install --target` puts the command beside the package, but records a path outside the target.
    beside = Path(__file__).parents[2] / "bin" / "quarry"
    if os.access(beside, os.X_OK):
        return str(beside)
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("quarry-store") or ():
            if file.name == "quarry" and os.access(str(file.locate()), os.X_OK):
                return str(file.locate())
    if found := which("quarry"):
        return found
    raise ConfigurationError("the quarry command is missing: reinstall quarry-store, or put the command on the PATH")


def _read_report(process: subprocess.Popen[bytes], log: IO[bytes], timeout: float) -> dict[str, Any]:
    """Returns the line of JSON that `quarry up` prints when it is ready, or raises the error in its `log`."""
    assert process.stdout
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        if not selector.select(timeout):
            raise DeadlineError(f"the local cluster was not ready after {timeout} s")
    if line := process.stdout.readline():
        return dict(json.loads(line))
    log.seek(0)
    cause = log.read().decode(errors="replace").strip()
    with suppress(ValueError, KeyError):
        cause = json.loads(cause.rpartition("\n")[2])["error"]["message"]
    raise ConfigurationError(f"the local cluster did not start: {cause}")


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_TIMEOUT)
    finally:
        process.kill()
