"""Namespaces and control groups that keep Kubernetes away from the host.

The whole cluster runs in one sandbox, and each of its machines in another inside it. A sandbox has no route out, cannot
change the host's kernel settings, and sees only its own control groups. All its processes end with the first one.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from commands import sh, wait_until

CGROUPS = Path("/sys/fs/cgroup")


def hierarchies() -> dict[str, Path]:
    """Returns this process's group in each hierarchy of cgroup v1, by the hierarchy's controllers."""
    groups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers:
            groups[controllers] = CGROUPS / controllers.removeprefix("name=") / path.lstrip("/")
    return groups


def create_groups(name: str) -> list[Path]:
    groups = [parent / name for parent in hierarchies().values()]
    for group in groups:
        group.mkdir()
        # A new cpuset has no processors and no memory, and admits no process.
        for setting in (group / "cpuset.cpus", group / "cpuset.mems"):
            if setting.exists():
                setting.write_text((group.parent / setting.name).read_text())
        # By default, all processes of the group together would get the share of one process outside it.
        if (group / "cpu.shares").exists():
            (group / "cpu.shares").write_text("4096")
    return groups


@contextmanager
def temporary_groups(name: str) -> Iterator[list[Path]]:
    groups = create_groups(name)
    try:
        yield groups
    finally:
        members = [file for group in groups for file in group.rglob("cgroup.procs")]
        wait_until("the sandbox is empty", lambda: not any(file.read_text() for file in members))
        for group in groups:
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)


def spawn(groups: list[Path], script: str, *arguments: str) -> subprocess.Popen[bytes]:
    """Runs a Python script in a new sandbox. The script must call `seal` first."""

    # The groups that a process is in when it unshares become the roots of what it sees.
    def join_groups() -> None:
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    namespaces = ["--cgroup", "--ipc", "--mount", "--net", "--pid", "--uts"]
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", *namespaces, "--kill-child", "--mount-proc"]
    # As process 1, catatonit reaps the orphans that container runtimes leave.
    command = [*unshare, "catatonit", "--", sys.executable, "-Bu", script, *arguments]
    return subprocess.Popen(command, preexec_fn=join_groups)


def is_inside() -> bool:
    """Whether `spawn` started this process. Only a new network namespace has no address at all."""
    return os.getpid() == 2 and not sh("ip -4 -oneline address")


def seal() -> None:
    """Replaces the mounts through which the sandbox could still change the host."""
    assert is_inside(), "these mounts would hide the host's own"
    sh("mount -t tmpfs run /run")
    sh(f"umount --lazy /sys; mount -t sysfs -o ro sys /sys; mount -t tmpfs cgroups {CGROUPS}")
    for controllers, root in hierarchies().items():
        options = f"none,{controllers}" if controllers.startswith("name=") else controllers
        sh(f"mount --mkdir -t cgroup -o {options} cgroup {root}")

    # Only the network's settings belong to a namespace.
    for settings in Path("/proc/sys").iterdir():
        if settings.name != "net":
            sh(f"mount --bind -o ro {settings} {settings}")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    sh("ip link set lo up")


def cover(path: str, text: str) -> None:
    """Gives the sandbox its own version of a file."""
    own = Path("/run") / path.replace("/", "_")
    own.write_text(text)
    sh(f"mount --bind {own} {path}")
