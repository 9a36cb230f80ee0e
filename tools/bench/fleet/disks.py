"""The data nodes' disks: folders on a real disk, whose rate the kernel can limit for each node.

A limit is that of a control group which holds only the node. It covers direct I/O, as the journal's, and reads that
miss the page cache. Reads and writes each get the whole rate, and seeks cost nothing.
"""

import mmap
import os
import re
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from harness.waits import wait_until

from .options import MIB
from .sandbox import cleanup

CGROUPS_V2 = Path("/sys/fs/cgroup")
CGROUPS_V1 = CGROUPS_V2 / "blkio"
# Of Linux on x86 and Arm. The module mmap lacks it.
MAP_LOCKED = 0x2000


class Disks:
    def __init__(self, parent: str) -> None:
        # The nodes may still write while the folder is removed.
        folder = TemporaryDirectory(prefix="quarry-disks-", dir=parent, ignore_cleanup_errors=True)
        self.folder = Path(cleanup.enter_context(folder))

    def limit(self, pid: int, mib_s: float) -> None:
        """Slows the disk down for this process, and kills the process when the benchmark ends."""
        _lock_code(pid)

        device, rate, is_v1 = self._device(), round(mib_s * MIB), CGROUPS_V1.is_dir()
        group = (CGROUPS_V1 if is_v1 else CGROUPS_V2) / f"{self.folder.name}-{pid}"
        group.mkdir()
        cleanup.callback(remove_group, group)

        if is_v1:
            (group / "blkio.throttle.read_bps_device").write_text(f"{device} {rate}")
            (group / "blkio.throttle.write_bps_device").write_text(f"{device} {rate}")
        elif (group / "io.max").exists():
            (group / "io.max").write_text(f"{device} rbps={rate} wbps={rate}")
        else:
            raise SystemExit(f"slow disks need the controller io in {CGROUPS_V2}/cgroup.subtree_control")
        (group / "cgroup.procs").write_text(str(pid))

    def _device(self) -> str:
        """The number of the whole disk, because a partition takes no limit."""
        number = self.folder.stat().st_dev
        device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
        if not device.exists():
            raise SystemExit(f"{self.folder.parent} is not on a block device: choose another --dir")
        if (device / "partition").exists():
            device = device.parent
        return (device / "dev").read_text().strip()


def disk_bytes(pids: Iterable[int], is_write: bool) -> int:
    """The bytes that these processes have written to disks, or read from them, as the kernel counts them."""
    pattern = r"^write_bytes: (\d+)" if is_write else r"^read_bytes: (\d+)"
    return sum(int(re.findall(pattern, Path(f"/proc/{pid}/io").read_text(), re.M)[0]) for pid in pids)


def _lock_code(pid: int) -> None:
    """Keeps a process's program and libraries in memory. Otherwise, a page fault could wait behind all its reads."""
    for path in set(re.findall(r" r-xp .*? (/.*)", Path(f"/proc/{pid}/maps").read_text())):
        with open(path, "rb") as file:
            cleanup.enter_context(mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ))


def remove_group(group: Path) -> None:
    """Kills the processes of a control group that this benchmark has created, and removes it."""
    for pid in (group / "cgroup.procs").read_text().split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)

    def try_to_remove() -> bool:
        # The group is busy until the process's last I/O has ended.
        with suppress(OSError):
            group.rmdir()
        return not group.exists()

    wait_until(try_to_remove, f"the removal of {group}")
