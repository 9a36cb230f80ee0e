"""A worker extension that changes the weights by a method of its own, as trainers do."""

from typing import Any

import torch
from safetensors.torch import load_file


class Extension:
    model_runner: Any

    def receive_weights(self, folder: str) -> None:
        with torch.inference_mode():
            self.model_runner.get_model().load_weights(load_file(f"{folder}/model.safetensors").items())
