"""The guide to GRPO runs with TRL, three real servers and fewer steps. Its fixed ports need `isolated`."""

import json
import re
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import AutoPeftModelForCausalLM

import quarry_store
from server_process import running
from support import code_blocks, eventually
from vllm_models import write_even_heads
from vllm_server import ENVIRONMENT, FLAGS, Server
from weights import download

pytestmark = pytest.mark.timeout(3600)

GUIDE = "docs/use/grpo.md"
FEWER_STEPS = {"10": "2", "30": "5", "40": "7"}


def blocks(language: str) -> list[str]:
    return [re.sub(r"\b[134]0\b", lambda it: FEWER_STEPS[it[0]], block) for block in code_blocks(GUIDE, language)]


PREPARE, SERVE, TRAIN, TAG, SERVE_PROD, TRAIN_ON, PROMOTE, EXPORT = blocks("sh")
# Transformers calls this for a padded batch, and the stand-ins for CUDA's libraries cannot answer.
WITHOUT_CUDA = "import torch\ntorch.cuda.is_current_stream_capturing = lambda: False\n"
SCRIPTS = {name: WITHOUT_CUDA + it for name, it in zip(["grpo.py", "compare.py"], blocks("python"), strict=True)}
# Otherwise each server compiles its sampler at the first request.
VARIABLES = ENVIRONMENT | {"TORCHDYNAMO_DISABLE": "1", "VLLM_SERVER_DEV_MODE": "0"}
ROUNDING = 1e-3
TIMEOUT = 1200


def shell(commands: str) -> str:
    return subprocess.run(
        ["sh", "-ec", commands], stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT
    ).stdout


def in_background(command: str) -> AbstractContextManager[Path]:
    """The end of the block kills it."""
    return running(shlex.split(command), {}, "")


@contextmanager
def serve(command: str) -> Iterator[Server]:
    """Does not wait for the port, which opens only after the first publish."""
    variable, _, *words = shlex.split(command.replace("\\\n", ""))
    launcher = [sys.executable, str(Path(__file__).with_name("sampling_vllm_on_cpu.py"))]
    with running([*launcher, *words, *FLAGS.split()], dict([variable.split("=")]), "") as log:
        yield Server(int(words[words.index("--port") + 1]), log)


def ask(server: Server) -> dict[str, Any]:
    """Returns the answer in the form of a rollout."""
    prompt = list(range(100, 120))
    request = {"model": "tuned", "prompt": prompt, "max_tokens": 8, "logprobs": 0, "return_token_ids": True}
    answer = json.loads(server.request("POST", "/v1/completions", request))
    [choice] = answer["choices"]
    return {
        "version": answer["model"].removeprefix("tuned@"),
        "prompt_ids": prompt,
        "completion_ids": choice["token_ids"],
        "logprobs": choice["logprobs"]["token_logprobs"],
    }


def step_of(rollout: dict[str, Any]) -> int:
    return int(rollout["version"].partition("-")[0])


def rollouts() -> list[dict[str, Any]]:
    """Ignores a line that is still being written."""
    log = Path("run/rollouts-0.jsonl")
    return [json.loads(it) for it in log.read_text().split("\n")[:-1]] if log.exists() else []


def distance(adapter: str, *answers: dict[str, Any]) -> float:
    """How far the answers are from PEFT with the adapter in a folder."""
    model, distances = AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32), []
    for answer in answers:
        prompt, completion = answer["prompt_ids"], answer["completion_ids"]
        with torch.inference_mode():
            table = model(torch.tensor([prompt + completion])).logits[0, len(prompt) - 1 : -1].log_softmax(-1)
        distances.append((table[range(len(completion)), completion] - torch.tensor(answer["logprobs"])).abs().max())
    return float(max(distances))


def test_grpo_survives_a_kill_and_promotes_a_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_even_heads(download(offline=True), tmp_path / "smollm2")
    monkeypatch.chdir(tmp_path)
    for name, script in SCRIPTS.items():
        Path(name).write_text(script)

    with quarry_store.up() as cluster, cluster.connect() as client, ExitStack() as stack:
        for name, value in (VARIABLES | {"QUARRY_CLUSTER": str(cluster.file)}).items():
            monkeypatch.setenv(name, value)
        shell(PREPARE[PREPARE.index("quarry namespace") :])
        tuned = client.weights("grpo", "tuned")
        canaries = [stack.enter_context(serve(SERVE.replace("8000", port))) for port in ("8000", "8001")]

        with in_background(TRAIN) as log:
            eventually(lambda: "Traceback" in log.read_text() or [*map(step_of, rollouts())].count(3) == 8, TIMEOUT)
            assert "Traceback" not in log.read_text()
        killed = len(rollouts())
        assert all(step_of(ask(it)) >= 3 for it in canaries)

        shell(TRAIN)
        before, after = rollouts()[:killed], rollouts()[killed:]
        assert list(dict.fromkeys(map(step_of, before))) == [0, 1, 2, 3]
        assert list(map(step_of, after)) == [step for step in range(2, 5) for _ in range(8)]
        # Both servers had the version of each step, and a repeated step has a version of its own.
        assert set(Counter(it["version"] for it in before + after).values()) == {8}
        for step, other in (1, 2), (2, 4), (4, 2):
            own = [it for it in before + after if step_of(it) == step]
            assert distance(f"run/checkpoint-{step}", *own) < ROUNDING < distance(f"run/checkpoint-{other}", *own)
        assert float(shell("python compare.py").split()[-1]) < ROUNDING

        trained = tuned.versions()
        fresh = subprocess.run(
            [sys.executable, "-c", SCRIPTS["grpo.py"].replace('Path("run")', 'Path("typo")'), "5"],
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        assert "ConflictError" in fresh.stderr
        assert tuned.versions() == trained

        shell(TAG)
        production = stack.enter_context(serve(SERVE_PROD))
        eventually(lambda: "Application startup complete" in production.log.read_text(), TIMEOUT)
        listed = shell(TRAIN_ON)
        assert all(it in listed for it in ("prod", trained[-1].id, tuned.versions()[-1].id))
        for server, step in (canaries[0], 7), (canaries[1], 7), (production, 5):
            answer = ask(server)
            assert step_of(answer) == step
            assert distance(f"run/checkpoint-{step}", answer) < ROUNDING

        shell(PROMOTE + EXPORT)
        client.weights("grpo", "tuned@prod").wait_until_served(servers=1, timeout=120)
        answer = ask(production)
        assert answer["version"] == tuned.versions()[-1].id
        assert distance("release", answer) == distance("run/checkpoint-7", answer) < ROUNDING
        assert distance("run/checkpoint-5", answer) > ROUNDING
