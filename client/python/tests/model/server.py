"""An SGLang server on the CPU, started with the command of the docs."""

import json
import os
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

from server_process import running
from support import code_blocks, eventually

HERE = Path(__file__).parent
# The tests run one server at a time, in their own network namespace.
HOST, PORT = "127.0.0.1", 30000
TIMEOUT = 900
READY = "fired up"
# SGLang refuses weight updates without one.
ADMIN_KEY = "test"
FLAGS = f"""
    --host {HOST} --port {PORT} --device cpu --attention-backend torch_native --dtype float32 --grammar-backend none
    --max-total-tokens 4096 --context-length 2048 --disable-overlap-schedule --skip-server-warmup --sleep-on-idle
    --hicache-storage-prefetch-policy wait_complete --admin-api-key {ADMIN_KEY}
"""
ENVIRONMENT = {
    "DO_NOT_TRACK": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "MASTER_ADDR": HOST,
    "OMP_NUM_THREADS": "1",
    # Without bytecode, each of its processes compiles torch and SGLang anew.
    "PYTHONDONTWRITEBYTECODE": "",
    # The variable selects the release of SGLang that is being tested.
    "PYTHONPATH": os.pathsep.join(filter(None, [str(HERE / "stand_ins"), os.environ.get("PYTHONPATH")])),
    "SGLANG_HOST_IP": HOST,
    # Ranks then talk through Gloo, instead of calling the empty stand-in for NCCL.
    "SGLANG_NCCL_SO_PATH": os.devnull,
    "SGLANG_USE_CPU_ENGINE": "1",
}


class Answer(NamedTuple):
    tokens: list[int]
    loaded: int
    """The number of the prompt's tokens that came from Quarry."""


class Server:
    def __init__(self, log: Path) -> None:
        self.log = log

    def post(self, path: str, **fields: object) -> bytes:
        return self.send("POST", path, **fields)

    def send(self, method: str, path: str, **fields: object) -> bytes:
        status, body = self._request(method, path, fields)
        assert status == HTTPStatus.OK, body
        return body

    def flush(self) -> None:
        """Empties SGLang's own cache. SGLang refuses that until its stores have ended."""
        eventually(lambda: self._request("POST", "/flush_cache", {})[0] == HTTPStatus.OK, TIMEOUT)

    def ask(self, prompt: str) -> Answer:
        """Generates an answer, and then empties SGLang's own cache."""
        return self.ask_with_logprobs(prompt)[0]

    def ask_with_logprobs(self, prompt: str) -> tuple[Answer, list[float]]:
        """Like `ask`, and also returns the log probability of each token of the answer."""
        sampling = {"temperature": 0, "max_new_tokens": 12}
        reply = json.loads(self.post("/generate", text=prompt, sampling_params=sampling, return_logprob=True))
        self.flush()
        meta = reply["meta_info"]
        answer = Answer(reply["output_ids"], (meta.get("cached_tokens_details") or {}).get("storage", 0))
        print(f"{answer.loaded} of {meta['prompt_tokens']} tokens from Quarry: {reply['text']!r}")
        return answer, [logprob for logprob, *_ in meta["output_token_logprobs"]]

    def _request(self, method: str, path: str, fields: dict[str, Any]) -> tuple[int, bytes]:
        with closing(HTTPConnection(HOST, PORT, timeout=TIMEOUT)) as connection:
            headers = {"Authorization": f"Bearer {ADMIN_KEY}", "Content-Type": "application/json"}
            connection.request(method, path, json.dumps(fields), headers)
            response = connection.getresponse()
            return response.status, response.read()


def documented(cluster: Path, **extra_config: object) -> list[str]:
    """The flags of the guide's command. The last one is the backend's configuration."""
    _, _, _, *flags, text = shlex.split(code_blocks("docs/use/engines/sglang.md", "sh")[0].replace("\\\n", ""))
    config = json.loads(text) | extra_config
    # A busy CPU can hold up a job for longer than the default budget.
    config["quarry"].update(cluster=str(cluster), budget=60)
    return [*flags, json.dumps(config)]


@contextmanager
def serve(model: Path | str, cluster: Path, *arguments: str, **extra_config: object) -> Iterator[Server]:
    """Runs the guide's command with this model, and waits until the server shares."""
    command = [sys.executable, str(HERE / "launch_on_cpu.py"), *documented(cluster, **extra_config), *FLAGS.split()]
    command += ["--model-path", str(model), *arguments]
    with running(command, ENVIRONMENT, READY) as log:
        eventually(lambda: re.search("sharing as|shares no blocks", log.read_text(errors="replace")), TIMEOUT)
        yield Server(log)
