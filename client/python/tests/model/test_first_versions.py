"""The engines' own loaders check a first version of live weights. `first_versions.py` has the cases."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import server as sglang
import vllm_server

CASES = "biases", "tied", "experts", "omitted", "heads", "lost"
ENGINES = {
    "vllm": (vllm_server.ENVIRONMENT, ("gptq", "fp8_in_vllm", "set_ups_in_vllm")),
    "sglang": (sglang.ENVIRONMENT, ("fp8_in_sglang", "fp8_experts_in_sglang")),
}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("engine", ENGINES)
def test_a_loader_takes_a_whole_first_version_and_refuses_one_without_any_one_tensor(engine: str) -> None:
    environment, own_cases = ENGINES[engine]
    command = [sys.executable, str(Path(__file__).with_name("first_versions.py")), engine, *CASES, *own_cases]
    subprocess.run(command, env=os.environ | environment, check=True, timeout=1700)
