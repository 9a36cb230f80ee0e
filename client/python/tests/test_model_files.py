"""The guide to weights, with transformers and a tiny random model. `model/test_streamer.py` covers the engines."""

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from quarry_store import LocalCluster
from quarry_store._cluster.local import find_command
from quarry_store.fsspec import QuarryFileSystem
from support import code_blocks

PAGE = "docs/use/model-files.md"
PROMPT = "The capital of France is"


def save_tiny_model(folder: Path) -> dict[str, torch.Tensor]:
    """Saves the weights in several files, as large models do."""
    words = ["<unk>", "<s>", "</s>", *PROMPT.split()]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(words), **sizes))
    model.save_pretrained(folder, max_shard_size="12KB")
    assert len(list(folder.glob("*.safetensors"))) > 1
    return model.state_dict()


def test_transformers_loads_the_stored_weights(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stored = save_tiny_model(tmp_path / "smollm2")
    monkeypatch.setenv("QUARRY_CLUSTER", str(cluster.file))
    monkeypatch.setenv("PATH", str(Path(find_command()).parent), prepend=os.pathsep)
    # A cached instance would belong to the cluster of another test.
    monkeypatch.setattr(QuarryFileSystem, "cachable", False)
    [store] = [block for block in code_blocks(PAGE, "sh") if "quarry cp" in block]
    subprocess.run(["sh", "-ec", store], cwd=tmp_path, check=True)

    # The examples run in this process, because another import of transformers would take most of the test's time.
    names: dict[str, Any] = {}
    for example in code_blocks(PAGE, "python"):
        exec(example, names)
        torch.testing.assert_close(names.pop("model").state_dict(), stored, rtol=0, atol=0)
    assert capsys.readouterr().out.startswith(PROMPT)
