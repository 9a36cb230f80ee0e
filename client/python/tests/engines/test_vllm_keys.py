"""Which vLLM engines share chunks, also after their weights change."""

from pathlib import Path
from unittest.mock import patch

import pytest
from huggingface_hub import ResolvedRevision
from vllm.config import LoRAConfig, ParallelConfig, VllmConfig

from quarry_store import Namespace
from quarry_store._engines.vllm_keys import HOOKS
from vllm_rig import (
    CHUNK_TOKENS,
    Adjust,
    Start,
    attention,
    folder,
    start,
)

__all__ = ["folder", "start"]


HIT = 4 * CHUNK_TOKENS


def rope(rope_type: str, **parameters: object) -> dict[str, object]:
    parameters |= {"rope_type": rope_type, "rope_theta": 10000.0, "original_max_position_embeddings": 512}
    return {"hf_overrides": {"rope_parameters": parameters}}


def setting(section: str, name: str, value: object) -> Adjust:
    """Sets a value that vLLM would accept only with a GPU or from a model hub."""
    return lambda config: setattr(getattr(config, section), name, value)


def tensor_parallel(size: int, *, canonical: bool) -> dict[str, object]:
    def adjust(config: VllmConfig) -> None:
        config.parallel_config = ParallelConfig(tensor_parallel_size=size, distributed_executor_backend="mp")

    return {"adjust": adjust, "layers": [attention(heads=8 // size)] * 12, "connector": {"canonical_layout": canonical}}


DIFFERENT = {
    "YaRN": {"model": rope("yarn", factor=4.0)},
    "an override": {"model": {"hf_overrides": {"rms_norm_eps": 0.1}}},
    "revision": {"model": {"revision": "v2"}},
    "dtype": {"model": {"dtype": "float16"}},
    "quantization": {"adjust": setting("model_config", "quantization", "fp8")},
    "scales": {"adjust": lambda it: it.model_config.hf_config.update({"quantization_config": {"group_size": 64}})},
    "KV dtype": {"adjust": setting("cache_config", "cache_dtype", "fp8")},
    "layers without FP8": {"adjust": setting("cache_config", "kv_cache_dtype_skip_layers", ["0"])},
    "layout": {"adjust": setting("cache_config", "kv_cache_layout", "LBHNC")},
    "random weights": {"adjust": setting("load_config", "load_format", "dummy")},
    "attention": {"adjust": setting("attention_config", "use_non_causal", True)},
    "tensor parallel size": tensor_parallel(2, canonical=False),
    "canonical layout": tensor_parallel(1, canonical=True),
    "salt": {"salt": "weights-2"},
}
ALIKE = {
    "CPU memory": {"cpu_chunks": 8},
    "GPU memory": {"adjust": setting("cache_config", "gpu_memory_utilization", 0.5)},
    "length": {"model": {"max_model_len": 2048}},
    "serving": {"model": {"served_model_name": "alias", "seed": 7, "enforce_eager": True, "max_logprobs": 3}},
    "an override without effect": {"model": {"hf_overrides": {"num_key_value_heads": 8}}},
    "loader": {"adjust": setting("load_config", "load_format", "safetensors")},
    "a worker in the same process": {"adjust": setting("cache_config", "hash_block_size", 16)},
    "LoRA": {"adjust": lambda config: setattr(config, "lora_config", LoRAConfig())},
    "data parallel size": {"adjust": setting("parallel_config", "data_parallel_size", 2)},
}


def test_exactly_the_settings_that_change_the_kv_separate_engines(start: Start) -> None:
    def reused(change: dict[str, object]) -> int | None:
        engine = start(**{"cpu_chunks": 2} | change)
        tokens = engine.run(range(CHUNK_TOKENS + 1))
        # A miss must come from the key, and not from an error or a chunk of another size.
        stats = engine.tier.client.stats()
        assert (stats.lookups.succeeded, stats.stores.succeeded) == ((1, 0) if tokens else (0, 1))
        return tokens

    assert reused({}) == 0
    assert {name: reused(change) for name, change in DIFFERENT.items()} == dict.fromkeys(DIFFERENT, 0)
    assert {name: reused(change) for name, change in ALIKE.items()} == dict.fromkeys(ALIKE, CHUNK_TOKENS)


def test_the_length_separates_engines_whose_rope_depends_on_it(start: Start) -> None:
    long_rope = rope("longrope", factor=4.0, short_factor=[1.0] * 64, long_factor=[4.0] * 64)
    runs = [start(model=long_rope | {"max_model_len": length}).run() for length in (512, 1024, 1024)]
    assert runs == [0, 0, HIT]


def test_the_commit_names_a_model_from_a_hub(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    def online(branch: str, commit: str) -> int | None:
        def adjust(config: VllmConfig) -> None:
            config.model_config.model = "org/model"
            config.model_config.revision = ResolvedRevision(resolved=commit * 40, initial=branch)

        return start(adjust=adjust).run()

    def offline(cache: str, commit: str) -> int | None:
        path = f"{cache}/models--org--model/snapshots/{commit * 40}"
        return start(adjust=setting("model_config", "model", path)).run()

    assert [online("main", "a"), online("main", "b"), online("v1", "a")] == [0, 0, HIT]
    assert [offline("/cache", "a"), offline("/cache", "c"), offline("/other/cache", "c")] == [HIT, 0, HIT]
    assert "only by its name" not in caplog.text


def test_the_canonical_layout_is_shared_by_all_tensor_parallel_sizes(start: Start) -> None:
    assert [start(**tensor_parallel(size, canonical=True)).run() for size in (2, 1, 4)] == [0, HIT, HIT]


def test_an_engine_whose_hook_fails_serves_on_and_shares_nothing(
    start: Start, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(HOOKS, "failure", None)
    start().run()
    stored = set(namespace.list())
    engine = start()
    with patch.object(engine.tier._keys.weights, "begin_update", side_effect=RuntimeError("injected")):
        engine.update()
    assert engine.core.model_executor.collective_rpc.call_count == 3
    assert engine.run(range(6 * CHUNK_TOKENS + 1)) == 0
    assert set(namespace.list()) == stored
    assert caplog.text.count("cannot follow its weight updates") == 1


def test_models_without_a_salt_are_told_apart_by_their_files_or_cause_a_warning(
    start: Start, folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def run(weights: bytes, salt: str = "") -> int | None:
        file.write_bytes(weights)
        return start(salt=salt).run()

    assert start(salt="").run() == 0
    file = folder / "pytorch_model.bin"
    assert [run(b"first"), run(b"other"), run(b"first")] == [0, 0, 4 * CHUNK_TOKENS]
    assert [run(b"first", "1"), run(b"other", "1")] == [0, 4 * CHUNK_TOKENS]
    assert caplog.text.count("only by its name") == 1
    file.unlink()


@pytest.mark.parametrize("order", [("reset", "update"), ("update", "reset")], ids=" then ".join)
def test_keys_follow_an_update(start: Start, order: tuple[str, str]) -> None:
    first, second, third = start(), start(), start()
    assert first.run() == 0
    for step in order:
        first.reset() if step == "reset" else first.update("2")
    assert first.run(range(6 * CHUNK_TOKENS + 1)) == 0
    second.update("2")
    assert [it.run(range(6 * CHUNK_TOKENS + 1)) for it in (second, third)] == [6 * CHUNK_TOKENS, 4 * CHUNK_TOKENS]


def test_an_update_without_a_version_or_a_reset_ends_sharing_with_a_warning(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    unreset, unversioned, updated = start(), start(), start()
    unreset.run()
    unreset.update("2")
    unreset.run(range(6 * CHUNK_TOKENS + 1))
    unversioned.update()
    updated.update("2")
    assert unversioned.run() == 0
    assert updated.run(range(6 * CHUNK_TOKENS + 1)) == 0
    assert caplog.text.count("still holds KV") == caplog.text.count("their version is still 'default'") == 1
