"""Runs commands and waits for conditions, each with a deadline."""

import json
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
COMMAND_SECONDS = 600
BASH = ["bash", "-euo", "pipefail", "-c"]

# An object of the Kubernetes API, or another JSON object.
Object = dict[str, Any]


class CommandError(Exception):
    pass


def sh(script: str, stdin: str = "") -> str:
    """Returns the standard output of a script that ends at its first failure."""
    done = subprocess.run([*BASH, script], input=stdin, text=True, capture_output=True, timeout=COMMAND_SECONDS)
    if done.returncode:
        raise CommandError(f"exit code {done.returncode} from:\n{script}\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def wait_until(what: str, condition: Callable[[], object], seconds: float = 180) -> None:
    """A command that fails inside `condition` counts as "not yet"."""
    deadline = time.monotonic() + seconds
    failure = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
            failure = None
        except CommandError as error:
            failure = error
        time.sleep(1)
    raise TimeoutError(f"waited {seconds} s until {what}") from failure


def start(folder: Path, program: str, *arguments: str) -> subprocess.Popen[bytes]:
    """Starts a server, which logs to `folder` and ends with the sandbox."""
    with (folder / f"{program}.log").open("a") as log:
        return subprocess.Popen([program, *arguments], cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def create(*objects: Object) -> None:
    sh("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
