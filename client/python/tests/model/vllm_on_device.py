"""`vllm serve` for a `random_qwen`, on a GPU or on the CPU. Several servers can start side by side."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from support import ROOT, eventually
from vllm_server import CONNECTOR_GUIDE, ENVIRONMENT, FLAGS, HOST, Server, documented_transfer, free_port

LOGS = Path(os.environ.get("QUARRY_GPU_LOGS") or ROOT / "target/gpu-logs").absolute()
CONNECTOR = "--kv-transfer-config", json.dumps(documented_transfer(Path(), CONNECTOR_GUIDE))
CHUNK_TOKENS = 128

_START_SECONDS = {"cuda": 180, "cpu": 900}
_REQUEST_SECONDS = {"cuda": 60, "cpu": 300}
_LOG_LINES = 25
_LINE_CHARACTERS = 240
# Requests, routes, and the traceback of a warm-up that lacks the tokenizer.
_NOISE = re.compile(r"HTTP/1\.1|Route: |WARNING .*\[base\.py")
# Decode steps run as CUDA graphs. Without torch.compile, a start takes less than a minute.
_GRAPHS = {"mode": 0, "cudagraph_mode": "FULL_DECODE_ONLY", "cudagraph_capture_sizes": [1, 8]}
# With an explicit size of the cache, the utilization only says how much memory must be free at the start.
_GPU_FLAGS = f"""
    --host {HOST} --enable-prompt-tokens-details --gpu-memory-utilization 0.1 --max-num-seqs 32
    --max-num-batched-tokens 8192
"""
# These kernels would be compiled at the start, and their packages may be absent.
_GPU_ENVIRONMENT = {
    "NCCL_SOCKET_IFNAME": "lo",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "1",
    "VLLM_USE_DEEP_GEMM": "0",
    "VLLM_USE_FLASHINFER_SAMPLER": "0",
}


class ServerError(Exception):
    """The message ends with the last lines of the server's log."""


def loader_flags(url: str) -> list[str]:
    """Makes a server follow a model. It also needs `VLLM_PLUGINS=quarry`."""
    return ["--load-format", "quarry", "--model-loader-extra-config", json.dumps({"weights": url})]


class DeviceServer(Server):
    """Starts without waiting, and ends with `cleanup`. Its log is `NAME.log` in `LOGS`."""

    def __init__(
        self,
        cleanup: ExitStack,
        name: str,
        model: Path,
        *flags: str,
        device: str,
        kv_bytes: int,
        prompt_tokens_max: int,
        environment: Mapping[str, str],
    ) -> None:
        super().__init__(free_port(), LOGS / f"{name}.log", _REQUEST_SECONDS[device])
        self.name = name
        self._start_deadline = time.monotonic() + _START_SECONDS[device]

        if device == "cpu":
            command = [str(Path(__file__).with_name("vllm_on_cpu.py")), "serve", str(model), *FLAGS.split()]
        else:
            command = ["-m", "vllm.entrypoints.cli.main", "serve", str(model), *_GPU_FLAGS.split()]
            command += ["-cc", json.dumps(_GRAPHS)]
            environment = {**_GPU_ENVIRONMENT, **environment}
        command += ["--port", str(self.port), "--dtype", "bfloat16", "--kv-cache-memory-bytes", str(kv_bytes)]
        command += ["--max-model-len", str(prompt_tokens_max + CHUNK_TOKENS)]
        command += ["--skip-tokenizer-init", "--return-tokens-as-token-ids", *flags]

        LOGS.mkdir(parents=True, exist_ok=True)
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, *command],
                # In `client/python`, the source folder would hide the installed package.
                cwd=LOGS,
                env={**os.environ, **ENVIRONMENT, "PYTHONUNBUFFERED": "1", **environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )
        cleanup.callback(self.stop)

    def wait_until_ready(self) -> None:
        self.wait_for_start("Application startup complete")
        if "QuarryConnector" in self.read_log():
            eventually(self._is_sharing, self.timeout)

    def _is_sharing(self) -> bool:
        """The connector shares nothing while it hashes the model's files, and logs the end with the next request."""
        self.ask([1, 2], max_tokens=1)
        return "sharing as" in self.read_log()

    def wait_for_start(self, pattern: str) -> re.Match[str]:
        """Waits for a line that the server logs while it starts."""

        def find() -> re.Match[str] | None:
            if not (match := re.search(pattern, self.read_log())):
                if self.process.poll() is not None:
                    raise ServerError(f"{self.name} has exited\n{self.log_end()}")
                if time.monotonic() > self._start_deadline:
                    raise ServerError(f"{self.name} has not logged {pattern!r} in time\n{self.log_end()}")
            return match

        return eventually(find, max(_START_SECONDS.values()) + 1)

    def request(self, method: str, path: str, body: Mapping[str, object] | None = None) -> bytes:
        try:
            return super().request(method, path, body)
        except (AssertionError, OSError) as error:
            raise ServerError(f"{self.name} has failed {path}: {error}\n{self.log_end()}") from None

    def stored_bytes(self) -> int:
        return int(self.counted("blocks_bytes", 'kind="store"'))

    def empty_device_cache(self) -> None:
        """Unlike `reset`, this leaves a connector's cache alone. vLLM refuses it while stores hold blocks."""
        eventually(lambda: json.loads(self.request("POST", "/reset_prefix_cache"))["success"], self.timeout)

    def read_log(self) -> str:
        return self.log.read_text(errors="replace")

    def log_end(self) -> str:
        """The front end's traceback follows that of the engine, which has the cause. So this also picks the errors."""
        lines = [it[:_LINE_CHARACTERS] for it in self.read_log().splitlines() if not _NOISE.search(it)]
        errors = [it for it in lines[:-_LOG_LINES] if re.search(r"\w(Error|Exception): ", it)]
        return "\n".join([f"--- {self.log}", *errors[:5], "...", *lines[-_LOG_LINES:]])

    def stop(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(60)
