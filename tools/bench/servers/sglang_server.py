"""An SGLang server of `engines.py`, with the flags and stand-ins of the tests."""

import json
import os
import sys
import time
from contextlib import ExitStack, closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from harness.network import LOOPBACK, free_ports
from harness.processes import Host
from server import ENVIRONMENT, FLAGS, TIMEOUT
from weights import download

LAUNCHER = Path(__file__).absolute().with_name("sglang_launcher.py")


class Reply(NamedTuple):
    tokens: list[int]
    first_token_seconds: float
    loaded_tokens: int
    """The prompt's tokens that came from the store."""
    computed_tokens: int
    """The prompt's tokens that no cache had."""


class Server:
    """Starts without waiting, and ends with `cleanup`. It appends the times of its store's calls to `calls`."""

    def __init__(self, cleanup: ExitStack, flags: list[str], calls: Path) -> None:
        [self.port] = free_ports(1)
        command = [sys.executable, str(LAUNCHER), *FLAGS.split(), *flags]
        command += ["--model-path", str(download(offline=True)), "--port", str(self.port)]
        environment = {**os.environ, **ENVIRONMENT, "STORE_CALLS": str(calls)}
        environment["PYTHONPATH"] = os.pathsep.join([ENVIRONMENT["PYTHONPATH"], os.environ["PYTHONPATH"]])
        folder = Path(cleanup.enter_context(TemporaryDirectory()))
        host = Host(cleanup, log_folder=folder, environment=environment)
        self.process = host.start("SGLang", *command, stop="kill group")

    def wait_until_ready(self) -> None:
        self.process.wait_until_ready(lambda: "fired up" in self.process.read_log(), TIMEOUT)

    def ask(self, prompt: list[int], reply_tokens: int) -> Reply:
        sampling = {"temperature": 0, "max_new_tokens": reply_tokens, "ignore_eos": True}
        body = json.dumps({"input_ids": prompt, "sampling_params": sampling, "stream": True})
        with closing(HTTPConnection(LOOPBACK, self.port, timeout=TIMEOUT)) as connection:
            began = time.perf_counter()
            connection.request("POST", "/generate", body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            events = [(time.perf_counter(), line) for line in response if line.startswith(b"data: {")]
        if response.status != HTTPStatus.OK or not events:
            self.process.fail("did not answer")
        last = json.loads(events[-1][1].removeprefix(b"data: "))
        assert len(last["output_ids"]) == reply_tokens, last
        loaded = (last["meta_info"].get("cached_tokens_details") or {}).get("storage", 0)
        return Reply(last["output_ids"], events[0][0] - began, loaded, len(prompt) - last["meta_info"]["cached_tokens"])
