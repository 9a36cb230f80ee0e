"""`vllm_on_cpu.py` with a sampler that honors the temperature. GRPO learns nothing from a group of equal answers."""

from typing import Any

import vllm_on_cpu  # noqa: F401

# isort: split
import torch
from vllm import _cpu_ops


def sample(logits: Any, requests: Any, temperatures: Any, _seeds: Any, _positions: Any, divides: bool, *_: Any) -> Any:
    temperature = temperatures[requests.long()].unsqueeze(1)
    noise = -torch.empty_like(logits).exponential_().log()
    return (logits + noise * (temperature if divides else temperature > 0)).argmax(-1)


_cpu_ops.gumbel_sample_cpu = sample

if __name__ == "__main__":
    from vllm.entrypoints.cli.main import main

    main()
