"""The model of the tests. Running this file downloads it."""

import shutil
from pathlib import Path

from huggingface_hub import snapshot_download

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def download(*, offline: bool) -> Path:
    patterns = ["*.json", "merges.txt", "model.safetensors"]
    return Path(snapshot_download(MODEL, allow_patterns=patterns, local_files_only=offline))


def write_twin(original: Path, folder: Path) -> None:
    """Writes a model that gives the same answers with negated values, so that the original's KV makes it fail."""
    from safetensors.torch import load_file, save_file

    shutil.copytree(original, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    tensors = load_file(original / "model.safetensors")
    twin = {name: -it if ".v_proj." in name or ".o_proj." in name else it for name, it in tensors.items()}
    save_file(twin, folder / "model.safetensors", {"format": "pt"})


if __name__ == "__main__":
    download(offline=False)
