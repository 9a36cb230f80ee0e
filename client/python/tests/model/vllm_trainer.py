"""Changes vLLM's weights as trainers do: by a worker extension, or from the engine's own process.

`python vllm_trainer.py TRANSFER PROMPT FOLDER...` answers the prompt with the weights of each folder in turn.
"""

import json
import sys
from typing import Any

import torch
from safetensors.torch import load_file


class Extension:
    model_runner: Any

    def receive_weights(self, folder: str) -> None:
        overwrite(self.model_runner.get_model(), folder)


def overwrite(model: Any, folder: str) -> None:
    with torch.inference_mode():
        model.load_weights(load_file(f"{folder}/model.safetensors").items())


def train(transfer: str, prompt: str, *folders: str) -> None:
    import vllm_on_cpu  # noqa: F401, I001
    from vllm import LLM, SamplingParams

    engine = LLM(
        folders[0],
        kv_transfer_config=json.loads(transfer),
        dtype="float32",
        enforce_eager=True,
        max_model_len=2048,
        kv_cache_memory_bytes=120_000_000,
        block_size=32,
        compilation_config={"custom_ops": ["none"]},
        distributed_executor_backend="uni",
    )
    model = engine.llm_engine.model_executor.driver_worker.get_model()
    for folder in folders:
        overwrite(model, folder)
        assert engine.reset_prefix_cache()
        [answer] = engine.generate(prompt, SamplingParams(temperature=0, max_tokens=8), use_tqdm=False)
        print("answer:", json.dumps([answer.num_cached_tokens, answer.outputs[0].text]), flush=True)


if __name__ == "__main__":
    train(*sys.argv[1:])
