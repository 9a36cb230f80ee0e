"""Models of Qwen3's family with random weights in bfloat16. They need no download, and have no tokenizer."""

import json
import math
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

_KV_HEADS = 8
_HEAD_WIDTH = 128
_ELEMENT_BYTES = 2
_FILES = 8


@dataclass(frozen=True)
class Qwen:
    layers: int
    width: int
    mlp_width: int
    heads: int
    vocabulary: int

    @property
    def weight_bytes(self) -> int:
        return sum(map(math.prod, self._shapes().values())) * _ELEMENT_BYTES

    @property
    def kv_bytes_per_token(self) -> int:
        return 2 * self.layers * _KV_HEADS * _HEAD_WIDTH * _ELEMENT_BYTES

    def prompt(self, seed: object, tokens: int) -> list[int]:
        return random.Random(str(seed)).choices(range(10, self.vocabulary), k=tokens)

    def weights(self, seed: int, device: str) -> dict[str, Any]:
        """A state dict whose activations keep their scale, so that an answer depends on the whole prompt."""
        import torch

        generator = torch.Generator(device).manual_seed(seed)
        tensors = {}
        for name, shape in self._shapes().items():
            tensor = torch.ones(shape, dtype=torch.bfloat16, device=device)
            tensors[name] = tensor if len(shape) == 1 else tensor.normal_(0, shape[1] ** -0.5, generator=generator)
        return tensors

    def write(self, folder: Path, weights: dict[str, Any]) -> None:
        """Writes a model's folder, with `config.json` last."""
        from safetensors.torch import save_file

        def write_file(number: int) -> None:
            tensors = {name: weights[name].cpu() for name in list(weights)[number::_FILES]}
            save_file(tensors, folder / f"model-{number + 1:05}-of-{_FILES:05}.safetensors", {"format": "pt"})

        folder.mkdir(parents=True, exist_ok=True)
        with ThreadPoolExecutor(_FILES) as threads:
            list(threads.map(write_file, range(_FILES)))
        self.write_config(folder)

    def write_config(self, folder: Path) -> None:
        """This is all that a server needs if it loads its weights from Quarry."""
        config = {
            "architectures": ["Qwen3ForCausalLM"],
            "model_type": "qwen3",
            "num_hidden_layers": self.layers,
            "hidden_size": self.width,
            "intermediate_size": self.mlp_width,
            "num_attention_heads": self.heads,
            "num_key_value_heads": _KV_HEADS,
            "head_dim": _HEAD_WIDTH,
            "vocab_size": self.vocabulary,
            "max_position_embeddings": 40960,
            "rope_theta": 1_000_000,
            "rms_norm_eps": 1e-6,
            "hidden_act": "silu",
            "tie_word_embeddings": False,
            "torch_dtype": "bfloat16",
            "bos_token_id": 1,
            "eos_token_id": 2,
        }
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "config.json").write_text(json.dumps(config))

    def _shapes(self) -> dict[str, tuple[int, ...]]:
        queries, keys = self.heads * _HEAD_WIDTH, _KV_HEADS * _HEAD_WIDTH
        layer = {
            "input_layernorm": (self.width,),
            "self_attn.q_proj": (queries, self.width),
            "self_attn.k_proj": (keys, self.width),
            "self_attn.v_proj": (keys, self.width),
            "self_attn.q_norm": (_HEAD_WIDTH,),
            "self_attn.k_norm": (_HEAD_WIDTH,),
            "self_attn.o_proj": (self.width, queries),
            "post_attention_layernorm": (self.width,),
            "mlp.gate_proj": (self.mlp_width, self.width),
            "mlp.up_proj": (self.mlp_width, self.width),
            "mlp.down_proj": (self.width, self.mlp_width),
        }
        return {
            "model.embed_tokens.weight": (self.vocabulary, self.width),
            **{f"model.layers.{n}.{name}.weight": shape for n in range(self.layers) for name, shape in layer.items()},
            "model.norm.weight": (self.width,),
            "lm_head.weight": (self.vocabulary, self.width),
        }


QWEN3_8B = Qwen(layers=36, width=4096, mlp_width=12288, heads=32, vocabulary=151936)
# Its KV has the same heads, so the connector copies pieces of the same size.
TINY = Qwen(layers=2, width=256, mlp_width=512, heads=8, vocabulary=4096)
