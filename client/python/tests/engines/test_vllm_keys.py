"""Which settings separate vLLM engines with equal weights, and what their logs say about it."""

import logging
import re
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch
from vllm.config import LoRAConfig, ParallelConfig, VllmConfig
from vllm.platforms.interface import DeviceCapability

import quarry_store
from quarry_store._kv.identity.redaction import conceal
from quarry_store._kv.vllm import compat as vllm_compat
from quarry_store.errors import ConfigurationError
from support import logged_settings
from vllm_either import IS_CONNECTOR, start
from vllm_rig import CHUNK_TOKENS, HIT, Start, attention, folder, setting, tensor_parallel

__all__ = ["folder", "start"]


def rope(rope_type: str, **parameters: object) -> dict[str, object]:
    parameters |= {"rope_type": rope_type, "rope_theta": 10000.0, "original_max_position_embeddings": 512}
    return {"hf_overrides": {"rope_parameters": parameters}}


DIFFERENT = {
    "YaRN": {"model": rope("yarn", factor=4.0)},
    "an override": {"model": {"hf_overrides": {"rms_norm_eps": 0.1}}},
    "dtype": {"model": {"dtype": "float16"}},
    "quantization": {"adjust": setting("model_config", "quantization", "fp8")},
    "scales": {"adjust": lambda it: it.model_config.hf_config.update({"quantization_config": {"group_size": 64}})},
    "KV dtype": {"adjust": setting("cache_config", "cache_dtype", "fp8")},
    "layers without FP8": {"adjust": setting("cache_config", "kv_cache_dtype_skip_layers", ["0"])},
    "layout": {"adjust": setting("cache_config", "kv_cache_layout", "LBNHC" if IS_CONNECTOR else "LBHNC")},
    "random weights": {"adjust": setting("load_config", "load_format", "dummy")},
    "ignored files": {"adjust": setting("load_config", "ignore_patterns", ["*.bin"])},
    "attention": {"adjust": setting("attention_config", "use_non_causal", True)},
    "salt": {"salt": "weights-2"},
}
LOGGED = {
    "YaRN": 'model.architecture.rope_parameters.rope_type="yarn"',
    "an override": "model.architecture.rms_norm_eps=0.1",
    "dtype": 'model.dtype="torch.float16"',
    "quantization": 'model.quantization="fp8"',
    "scales": "model.architecture.quantization_config.group_size=64",
    "KV dtype": 'encoding.kv_cache_dtype="fp8"',
    "layers without FP8": 'cache.kv_cache_dtype_skip_layers=["0"]',
    "layout": f'chunks.layout="{"LBNHC" if IS_CONNECTOR else "LBHNC"}"',
    "random weights": 'model.loader.load_format="dummy"',
    "ignored files": 'model.ignored_files=["*.bin"]',
    "attention": "attention_config.use_non_causal=true",
    "salt": f'salt="{conceal("weights-2")}"',
    "tensor parallel size": "chunks.run.tp_size=2",
    "canonical layout": 'chunks.run.canonical_format="v2-nhd"',
}
if not IS_CONNECTOR:
    DIFFERENT["tensor parallel size"] = tensor_parallel(2, canonical=False)
    DIFFERENT["canonical layout"] = tensor_parallel(1, canonical=True)
ALIKE = {
    "a revision of a folder": {"model": {"revision": "v2"}},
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


def test_exactly_the_settings_that_change_the_kv_separate_engines_and_the_log_names_them(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    def reused(change: dict[str, object]) -> tuple[int | None, set[str]]:
        caplog.clear()
        engine = start(**{"cpu_chunks": 4} | change)
        tokens = engine.run(range(CHUNK_TOKENS + 1))
        # A miss must come from the key, and not from an error or a chunk of another size.
        assert engine.moved() == ((1, 1, 0) if tokens else (0, 0, 1))
        return tokens, logged_settings(caplog.text)

    caplog.set_level(logging.INFO, "quarry_store.keys")
    tokens, first = reused({})
    assert tokens == 0
    assert {"cache.block_size=16", 'model.dtype="torch.bfloat16"'} < first
    for name, change in DIFFERENT.items():
        tokens, logged = reused(change)
        assert tokens == 0, name
        assert LOGGED[name] in logged - first
    assert {name: reused(change) for name, change in ALIKE.items()} == dict.fromkeys(ALIKE, (CHUNK_TOKENS, first))


def test_the_length_separates_engines_whose_rope_depends_on_it(start: Start) -> None:
    long_rope = rope("longrope", factor=4.0, short_factor=[1.0] * 64, long_factor=[4.0] * 64)
    runs = [start(model=long_rope | {"max_model_len": length}).run() for length in (512, 1024, 1024)]
    assert runs == [0, 0, HIT]


def test_chunks_of_other_sizes_are_separate(start: Start) -> None:
    assert [start(connector={"blocks_per_chunk": blocks}).run() for blocks in (4, 2, 4)] == [0, 0, HIT]


def test_the_canonical_layout_is_shared_by_all_tensor_parallel_sizes(start: Start) -> None:
    assert [start(**tensor_parallel(size, canonical=True)).run() for size in (2, 1, 4)] == [0, HIT, HIT]


def test_pipelines_share_only_with_the_same_split(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    def adjust(config: VllmConfig) -> None:
        config.parallel_config = ParallelConfig(pipeline_parallel_size=2, distributed_executor_backend="mp")

    def reused(*stages: int) -> int | None:
        monkeypatch.setenv("VLLM_PP_LAYER_PARTITION", ",".join(map(str, stages)))
        return start(adjust=adjust, stages=stages).run()

    assert [reused(5, 7), reused(7, 5), reused(5, 7)] == [0, 0, HIT]


def test_cards_separate_only_quantized_kv(start: Start) -> None:
    def reused(kv_dtype: str, fp8_dtype: torch.dtype, capability: int) -> int | None:
        card = Mock(device_name="cuda", fp8_dtype=lambda: fp8_dtype)
        card.get_device_capability.return_value = DeviceCapability(capability, 0)
        with patch("quarry_store._kv.vllm.identity.current_platform", card):
            return start(adjust=setting("cache_config", "cache_dtype", kv_dtype)).run()

    h100, mi300, b200 = (torch.float8_e4m3fn, 9), (torch.float8_e4m3fnuz, 9), (torch.float8_e4m3fn, 10)
    assert [reused("fp8", *card) for card in (h100, mi300, b200, h100)] == [0, 0, 0, HIT]
    assert [reused("auto", *card) for card in (h100, b200)] == [0, HIT]


def test_pythonhashseed_must_be_equal_or_unset_even_with_sha256(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    assert [start().run(), start().run()] == [0, HIT]
    monkeypatch.delenv("PYTHONHASHSEED")
    assert start().run() == 0


def test_the_log_names_another_block_size(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "quarry_store.keys")
    with patch("vllm_rig.BLOCK_TOKENS", 32):
        start(layers=[attention()] * 12, connector={"blocks_per_chunk": 2})
    blocks = "chunks.cache.blocks_per_chunk=2" if IS_CONNECTOR else "chunks.run.blocks_per_file=2"
    assert {"cache.block_size=32", "chunks.groups.0.tokens_per_block=32", blocks} < logged_settings(caplog.text)


@pytest.mark.skipif(not IS_CONNECTOR, reason="the tier has its case in DIFFERENT")
def test_the_log_names_the_tensor_parallel_size_if_it_counts(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    def adjust(config: VllmConfig) -> None:
        config.parallel_config = ParallelConfig(tensor_parallel_size=2, distributed_executor_backend="mp")
        config.cache_config.kv_cache_layout = "LBNHC"

    caplog.set_level(logging.INFO, "quarry_store.keys")
    start(**tensor_parallel(2, canonical=False) | {"adjust": adjust})
    assert "chunks.ranks.tensor_parallel_size=2" in logged_settings(caplog.text)


@pytest.mark.parametrize(
    "settings", [{"training_run": ["a"]}, {"salt": True}, {"harmless_rpcs": "profile"}, {"harmless_rpcs": [1]}]
)
def test_a_setting_of_the_wrong_type_is_refused(start: Start, settings: dict[str, object]) -> None:
    with pytest.raises(ConfigurationError, match=f"'{next(iter(settings))}' must be"):
        start(**settings)


def test_the_check_at_the_start_names_each_private_member_that_the_tier_uses() -> None:
    package = Path(quarry_store.__file__).parent
    files = [*package.glob("_kv/vllm/*.py"), *package.glob("_kv/vllm/tier/*.py")]
    source = "".join(file.read_text() for file in [package / "vllm.py", package / "_engines/vllm_plugin.py", *files])
    own = re.findall(r"(?:\bself\.|\bdef |from \.+)(_[a-z]\w*)", source)
    used = set(re.findall(r"\.(_[a-z]\w*)", source)).difference(own)
    assert used == {call.rpartition(".")[2] for call in vllm_compat._CALLS if "._" in call}


def test_the_connector_uses_no_private_member_of_vllm() -> None:
    package = Path(quarry_store.__file__).parent
    files = [package / "vllm_connector.py", *(package / "_kv/vllm/connector").glob("*.py")]
    for source in (file.read_text() for file in files):
        own = re.findall(r"(?:\bself\.(?=\w+(?:: .*)? = )|\bdef |from \.+)(_[a-z]\w*)", source)
        assert set(re.findall(r"\.(_[a-z]\w*)", source)) <= set(own)
