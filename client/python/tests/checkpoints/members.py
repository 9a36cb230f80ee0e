"""The nodes of a local cluster: their metrics, and kills and restarts."""

import os
import re
import signal
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from quarry_store import LocalCluster
from quarry_store._cluster.local import find_command
from stores import start
from support import eventually


class Members:
    """A restarted node gets `environment`, and ends with `cleanup`."""

    def __init__(self, cleanup: ExitStack, cluster: LocalCluster, environment: dict[str, str]) -> None:
        self._cleanup = cleanup
        self._environment = environment
        self._pids = dict(cluster.pids)
        folders = {int(file.read_text()): file.parent for file in cluster.file.parent.glob("*/pid")}
        self._folders = {name: folders[pid] for name, pid in self._pids.items()}
        self.data_nodes = sorted(name for name in self._pids if name.startswith("data"))

    def metric(self, name: str, series: str) -> float:
        """The sum of a node's series that match a pattern."""
        return sum(map(float, re.findall(rf"^{series}\S* (\S+)$", self._get(name, "/metrics") or "", re.MULTILINE)))

    def leader(self) -> str:
        """The leader of the shard."""
        series = r'quarry_raft_is_leader\S*group="1"'
        return eventually(lambda: next((name for name in self._pids if self.metric(name, series)), None))

    def disk_bytes_read(self) -> int:
        """The bytes that the data nodes have read from the disk, whose cache their journals bypass."""
        counters = "".join(Path(f"/proc/{self._pids[name]}/io").read_text() for name in self.data_nodes)
        return sum(map(int, re.findall(r"^read_bytes: (\d+)$", counters, re.MULTILINE)))

    def kill(self, name: str) -> None:
        os.kill(self._pids[name], signal.SIGKILL)

    def restart(self, name: str) -> None:
        """Starts a killed node, and waits until it is ready."""
        folder, pid = self._folders[name], self._pids[name]
        eventually(lambda: _has_ended(pid))
        (folder / "log").write_bytes(b"")
        role = "datanode" if name in self.data_nodes else "meta"
        command = [find_command(), role, "--config", str(folder / "config.toml")]
        self._pids[name] = start(self._cleanup, command, folder / "log", **self._environment).pid
        eventually(lambda: self._get(name, "/readyz"), 120)

    def _get(self, name: str, path: str) -> str | None:
        log = (self._folders[name] / "log").read_text(errors="replace")
        if not (found := re.search(r"node serves.*admin\W+127\.0\.0\.1:(\d+)", log)):
            return None
        try:
            with closing(HTTPConnection("127.0.0.1", int(found[1]), timeout=60)) as connection:
                connection.request("GET", path)
                reply = connection.getresponse()
                return (reply.read().decode() or "ok") if reply.status == 200 else None
        except (OSError, HTTPException):
            return None


def _has_ended(pid: int) -> bool:
    """Whether all threads are gone, and with them the locks and ports of the process."""
    try:
        return os.listdir(f"/proc/{pid}/task") == [str(pid)] and ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
