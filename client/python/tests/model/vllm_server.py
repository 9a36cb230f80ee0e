"""`vllm serve` on the CPU. Run it in a network namespace of its own: see `isolated`."""

import json
import re
import shlex
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from server_process import running
from support import code_blocks, eventually

GUIDE = "docs/use/engines/vllm-tier.md"
CONNECTOR_GUIDE = "docs/use/engines/vllm.md"
HOST = "127.0.0.1"
TIMEOUT = 600
BLOCK_TOKENS = 32
FLAGS = f"""
    --host {HOST} --dtype float32 --enforce-eager --max-model-len 2048 --kv-cache-memory-bytes 120M
    --block-size {BLOCK_TOKENS} -cc {{"custom_ops":["none"]}} --enable-prompt-tokens-details
"""
ENVIRONMENT = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "DO_NOT_TRACK": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "LMCACHE_TRACK_USAGE": "false",
    "OMP_NUM_THREADS": "1",
    # Without bytecode, each of its processes compiles torch and vLLM anew.
    "PYTHONDONTWRITEBYTECODE": "",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": "1",
    # For the route that resets the caches.
    "VLLM_SERVER_DEV_MODE": "1",
}


@dataclass(frozen=True)
class Answer:
    text: str
    log_probabilities: list[float]
    prompt_tokens: int
    cached_tokens: int
    """The number of the prompt's tokens that the server did not compute."""
    transfer: dict[str, Any] | None = None
    """The reply's `kv_transfer_params`."""
    tokens: list[int] | None = None
    """The generated tokens, if the request has `return_token_ids`."""

    def distance(self, other: "Answer") -> float:
        """The largest difference between the log probabilities of the two answers."""
        return max(abs(a - b) for a, b in zip(self.log_probabilities, other.log_probabilities, strict=True))


class Server:
    def __init__(self, port: int, log: Path, timeout: float = TIMEOUT) -> None:
        self.port, self.log, self.timeout = port, log, timeout

    def ask(self, prompt: str | list[int], **fields: object) -> Answer:
        body = {"prompt": prompt, "max_tokens": 8, "temperature": 0, "logprobs": 0, "ignore_eos": True, **fields}
        reply = json.loads(self.request("POST", "/v1/completions", body))
        [choice], usage = reply["choices"], reply["usage"]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        extras = reply.get("kv_transfer_params"), choice.get("token_ids")
        return Answer(choice["text"], choice["logprobs"]["token_logprobs"], usage["prompt_tokens"], cached, *extras)

    def counted(self, name: str, label: str = "") -> float:
        """Sums the series of one of the connector's counters that contain `label`."""
        lines = self.request("GET", "/metrics").decode().splitlines()
        return sum(float(it.split()[-1]) for it in lines if it.startswith(f"vllm:quarry_{name}_total") and label in it)

    def reset(self) -> None:
        """Empties the server's own caches. The tier waits for its stores. vLLM refuses that while it holds blocks."""
        eventually(lambda: json.loads(self.request("POST", "/reset_prefix_cache?reset_external=true"))["success"])

    def request(self, method: str, path: str, body: Mapping[str, object] | None = None) -> bytes:
        with closing(HTTPConnection(HOST, self.port, timeout=self.timeout)) as connection:
            connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
            response = connection.getresponse()
            content = response.read()
        assert response.status == HTTPStatus.OK, content
        return content


@contextmanager
def serve(
    model: Path | str,
    transfer: Mapping[str, Any] | None,
    *flags: str,
    environment: Mapping[str, str] | None = None,
    wrapper: Sequence[str] = (),
) -> Iterator[Server]:
    """Starts a server with `transfer` as its `--kv-transfer-config`. Further flags override the usual ones.

    `wrapper` precedes the command. With `--headless`, it does not wait for the start, which needs the other nodes.
    """
    port = free_port()
    launcher = Path(__file__).with_name("vllm_on_cpu.py")
    command = [*wrapper, sys.executable, str(launcher), "serve", str(model), "--port", str(port)]
    command += [*FLAGS.split(), *flags]
    if transfer:
        command += ["--kv-transfer-config", json.dumps(transfer)]
    ready = "" if "--headless" in flags else "Application startup complete"
    with running(command, {**ENVIRONMENT, **(environment or {})}, ready) as log:
        # An engine shares nothing while it hashes its files.
        eventually(lambda: "sharing begins" not in (text := log.read_text()) or "hashed the files" in text)
        yield Server(port, log)


def serve_as_documented(
    cluster: Path, model: Path | str, *flags: str, environment: Mapping[str, str] | None = None
) -> AbstractContextManager[Server]:
    """Runs the tier's command with another model, the flags for the CPU, and less memory than 16 GiB."""
    command = re.sub(r'("cpu_bytes_to_use": )\d+', r"\g<1>150000000", code_blocks(GUIDE, "sh")[0])
    _, _, _, *documented = shlex.split(command)
    return serve(model, None, *documented, *flags, environment={"QUARRY_CLUSTER": str(cluster), **(environment or {})})


def documented_transfer(cluster: Path, page: str = GUIDE, block: int = 0, *, is_exact: bool = True) -> dict[str, Any]:
    """The `--kv-transfer-config` of a command in the manual, for a small model and a slow host.

    With `is_exact`, a hit has every stored block, however fast the model is.
    """

    def adapt(fields: dict[str, Any]) -> dict[str, Any]:
        if "cpu_bytes_to_use" in fields:
            fields["cpu_bytes_to_use"] = 150_000_000
            if is_exact:
                fields["blocks_per_chunk"] = 1
        if fields.get("type") == "QuarryTier":
            fields.update(cluster=str(cluster), budget=20)
            if is_exact:
                fields["extra_wait"] = 60
        return fields

    words = shlex.split(code_blocks(page, "sh")[block].replace("\\\n", ""))
    transfer: dict[str, Any] = json.loads(words[words.index("--kv-transfer-config") + 1], object_hook=adapt)
    return transfer


def free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        port: int = listener.getsockname()[1]
        return port
