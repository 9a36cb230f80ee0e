"""The child processes of the benchmarks: servers, and workers that answer requests line by line."""

import ctypes
import json
import os
import select
import signal
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NoReturn, TextIO

from .network import LOOPBACK, is_listening
from .waits import TIMEOUT, attempts

STOP_TIMEOUT = 60
LOG_TAIL_CHARACTERS = 10_000

# How a process ends. "terminate" lets it stop in order first, and "kill group" also kills its children.
Stop = Literal["kill", "terminate", "kill group"]


@dataclass(frozen=True)
class Process:
    name: str
    child: subprocess.Popen[str]
    log: Path | None

    def request(self, *case: int) -> list[float]:
        """Sends a line of numbers to a worker, and returns the JSON list that it answers with."""
        print(*case, file=self.child.stdin, flush=True)
        return list(json.loads(self.read_line()))

    def read_line(self) -> str:
        assert self.child.stdout
        readable, _, _ = select.select([self.child.stdout], [], [], TIMEOUT)
        if not readable or not (line := self.child.stdout.readline()):
            self.fail("did not reply")
        return str(line)

    def wait_until_ready(self, is_ready: Callable[[], bool], timeout: float = TIMEOUT) -> None:
        for _ in attempts(timeout, pause=0.1):
            if is_ready():
                return
            if self.child.poll() is not None:
                break
        self.fail("did not start")

    def wait_for_port(self, ip: str, port: int) -> None:
        self.wait_until_ready(lambda: is_listening(ip, port))

    def read_log(self) -> str:
        return self.log.read_text(errors="replace") if self.log else ""

    def fail(self, problem: str) -> NoReturn:
        """Ends the benchmark, and shows the end of this process's log."""
        raise SystemExit(f"{self.name} {problem}: {self.child.args!r}\n{self.read_log()[-LOG_TAIL_CHARACTERS:]}")

    def stop(self, how: Stop) -> None:
        if how == "terminate":
            self.child.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.child.communicate(timeout=STOP_TIMEOUT)
        elif how == "kill group":
            with suppress(ProcessLookupError):
                os.killpg(self.child.pid, signal.SIGKILL)
        self.child.kill()


@dataclass(frozen=True)
class Host:
    """Where processes start: on this machine, or on a host of the model of links."""

    cleanup: ExitStack | None
    """Stops the processes. It is `None` inside `fleet.sandbox`, whose processes all end with it."""
    log_folder: Path | None = None
    """Each process writes to `NAME.log` in this folder. Without one, its errors go to the benchmark's own."""
    working_folder: Path | None = None
    environment: dict[str, str] | None = None
    """Replaces the benchmark's own environment."""
    ip: str = LOOPBACK
    network_namespace: str | None = None

    def start(self, name: str, *command: str | Path, stop: Stop = "kill", replies: bool = False) -> Process:
        """Does not wait. With `replies`, the standard output goes to `Process.read_line` even if there is a log."""
        if self.network_namespace:
            command = ("ip", "netns", "exec", self.network_namespace, *command)
        log = self.log_folder / f"{name}.log" if self.log_folder else None
        with ExitStack() as files:
            output = files.enter_context(log.open("a")) if log else None
            child = subprocess.Popen(
                command,
                cwd=self.working_folder,
                env=self.environment,
                text=True,
                stdin=subprocess.PIPE,
                stdout=output if output and not replies else subprocess.PIPE,
                stderr=output,
                # Linux shares the CPU by session, and the model's hosts should not wait for each other.
                start_new_session=self.network_namespace is not None,
                process_group=0 if stop == "kill group" else None,
            )
        process = Process(name, child, log)
        if self.cleanup is not None:
            self.cleanup.enter_context(child)
            self.cleanup.callback(process.stop, stop)
        return process


def cpu_clock(pid: int) -> int:
    """Returns the clock of a process's CPU time, for `time.clock_gettime`."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise ProcessLookupError(pid)
    return clock.value


def open_replies() -> TextIO:
    """Reserves a worker's standard output for its replies. What libraries print goes to the standard error instead."""
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    return replies
