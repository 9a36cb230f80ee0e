"""Runs a benchmark as process 1 of new namespaces. No packet can leave them, and all their processes end with it."""

import os
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn

from harness import mooncake
from harness.paths import use_fabric
from harness.waits import STATE_TIMEOUT, TIMEOUT, attempts

# Removes what would outlast the namespaces, such as folders on a disk.
cleanup = ExitStack()


class CommandError(Exception):
    pass


def sh(command: str) -> str:
    """Returns the standard output of a shell command."""
    done = subprocess.run(command, shell=True, text=True, capture_output=True, timeout=TIMEOUT)
    if done.returncode:
        raise CommandError(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout.strip()


def retry(command: str) -> str:
    """Repeats a shell command until it succeeds."""
    for _ in attempts(STATE_TIMEOUT, pause=0.25):
        try:
            return sh(command)
        except CommandError as error:
            last_error = error
    raise last_error


def run(benchmark: Callable[[], int]) -> NoReturn:
    """Starts this script again in new namespaces, calls `benchmark` in an empty folder, and exits with its result."""
    if os.getpid() != 1:
        _enter()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    code = 2
    try:
        # This folder is in memory, and ends with the namespaces.
        sh("mount -t tmpfs none /run && ip link set lo up")
        os.chdir("/run")
        with cleanup:
            code = benchmark()
    except BaseException:
        for log in sorted(Path("/run").glob("*.log")):
            print(f"==> {log.name}", *log.read_text(errors="replace").splitlines()[-2:], sep="\n", file=sys.stderr)
        traceback.print_exc()
    sys.stdout.flush()
    # A normal exit would wait for the clients' threads.
    os._exit(code)


def _enter() -> NoReturn:
    if os.geteuid() != 0:
        sys.exit("this benchmark creates network namespaces: run it as root")
    if binaries := os.environ.get("QUARRY_BIN"):
        os.environ["PATH"] = f"{Path(binaries).resolve()}:{os.environ['PATH']}"
    # The caller's cluster and location do not apply in the model.
    for name in ("QUARRY_CLUSTER", "QUARRY_CREDENTIALS", "QUARRY_HOST", "QUARRY_ZONE", "QUARRY_PLACEMENT"):
        os.environ.pop(name, None)
    use_fabric()
    os.environ.update(mooncake.ENVIRONMENT, GLOG_minloglevel="3")
    os.environ.update(AWS_EC2_METADATA_DISABLED="true", OPENBLAS_NUM_THREADS="1")
    unshare = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
    os.execvp("unshare", [*unshare, sys.executable, str(Path(sys.argv[0]).resolve()), *sys.argv[1:]])
