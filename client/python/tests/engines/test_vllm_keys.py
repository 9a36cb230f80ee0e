"""Which vLLM engines share chunks, also after their weights change."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import vllm
from huggingface_hub import ResolvedRevision
from vllm.config import LoRAConfig, ParallelConfig, VllmConfig
from vllm.v1.engine.core import CheckpointState

from quarry_store import Namespace
from quarry_store._engines import vllm_keys
from quarry_store._engines.vllm_compat import ReqContext
from quarry_store._engines.vllm_keys import HOOKS
from quarry_store.errors import ConfigurationError
from support import released_head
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
    first, second, third = start(training_run="a"), start(training_run="a"), start()
    assert first.run() == 0
    for step in order:
        first.reset() if step == "reset" else first.update("2")
    assert first.run(range(6 * CHUNK_TOKENS + 1)) == 0
    second.update("2")
    assert [it.run(range(6 * CHUNK_TOKENS + 1)) for it in (second, third)] == [6 * CHUNK_TOKENS, 4 * CHUNK_TOKENS]


def test_an_update_without_a_version_or_a_reset_ends_sharing_with_a_warning(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    unreset, unversioned, updated = (start(training_run="a") for _ in range(3))
    unreset.run()
    unreset.update("2")
    unreset.run(range(6 * CHUNK_TOKENS + 1))
    unversioned.update()
    updated.update("2")
    assert unversioned.run() == 0
    assert updated.run(range(6 * CHUNK_TOKENS + 1)) == 0
    assert caplog.text.count("still holds KV") == caplog.text.count("their version is still 'default'") == 1


def test_updated_engines_share_only_within_their_run(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    def reused(run: object) -> int | None:
        engine = start(training_run=run)
        engine.update("1")
        return engine.run()

    assert [reused("7"), reused("other"), reused(7)] == [0, 0, HIT]
    assert "shares no blocks" not in caplog.text
    assert [reused(None), reused(None), reused("")] == [0, 0, 0]
    assert caplog.text.count('setting "training_run"') == 3


def test_a_new_version_needs_a_run_even_if_the_update_was_not_seen(start: Start) -> None:
    for engine in (start(), start()):
        engine.core.set_weight_version("1")
        assert engine.run() == 0


def test_an_update_by_a_worker_extension_ends_sharing_until_it_has_a_version(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    engines = start(training_run="a"), start(training_run="a")
    assert engines[0].run() == 0
    for engine in engines * 2:
        engine.core.collective_rpc("update_weights_from_ipc")
        engine.reset()
        assert engine.run() == 0
    assert caplog.text.count("'update_weights_from_ipc' on its workers counts as a weight update") == 2

    for engine in engines:
        engine.core.set_weight_version("1")
        engine.reset()
    assert [engine.run() for engine in engines] == [0, HIT]


def test_only_harmless_calls_keep_the_keys(start: Start) -> None:
    engine = start(harmless_rpcs=["report_memory", "builtins.id"])
    call = engine.core.collective_rpc
    # A sleep needs these parts of the constructor.
    engine.core._checkpoint_state, engine.core.pause_scheduler = CheckpointState.RUNNING, lambda **_: None

    def keeps_keys(function: Callable[..., object], *arguments: object, **options: object) -> bool:
        before = engine.tier._keys.prefix(ReqContext("request"))
        function(*arguments, **options)
        return engine.tier._keys.prefix(ReqContext("request")) == before

    assert all(keeps_keys(call, it) for it in ("profile", "sleep", "wake_up", "report_memory", id))
    assert not any(keeps_keys(call, it) for it in ("apply_model", "add_lora", lambda _: None, partial(id), b"pickled"))
    assert [keeps_keys(engine.core.sleep, level) for level in (0, 1, 2)] == [True, True, False]
    assert [keeps_keys(call, "sleep", args=(level,)) for level in (1, 2)] == [True, False]
    assert [keeps_keys(call, "sleep", kwargs={"level": level}) for level in (1, 2)] == [True, False]
    assert HOOKS.failure is None


def test_each_call_that_vllm_itself_makes_is_classified() -> None:
    """A new one would end the sharing of servers that never change their weights."""
    root = Path(vllm.__file__).parent
    sources = [file.read_text() for part in ("v1/engine", "entrypoints") for file in (root / part).rglob("*.py")]
    calls = set(re.findall(r'(?<!executor)\.collective_rpc\(\s*"(\w+)"', "".join(sources)))
    assert calls - vllm_keys._HARMLESS_RPCS - vllm_keys._UPDATES == {"apply_model"}


@pytest.mark.parametrize("settings", [{"training_run": ["a"]}, {"harmless_rpcs": "profile"}, {"harmless_rpcs": [1]}])
def test_a_setting_of_the_wrong_type_is_refused(start: Start, settings: dict[str, object]) -> None:
    with pytest.raises(ConfigurationError, match=f"'{next(iter(settings))}' must be"):
        start(**settings)


def test_an_engine_without_updates_keeps_the_keys_of_release_0_3(start: Start, namespace: Namespace) -> None:
    released = b"vllm/" + bytes.fromhex("5f6ec25068f413275a1c09bb8a5f92baadbab1610fc5f273d5133d50be5ba105")
    # The real description depends on the releases of vLLM and Transformers.
    with patch("quarry_store.vllm.identity", return_value={"model": "a"}):
        engine, documented = start(key_format=None), start()
    engine.core.collective_rpc("notify_kv_cache_ready")
    engine.reset()
    engine.run()
    assert [namespace.exists(released_head(released + key)) for key in engine.stored] == [True] * 4
    assert documented.run() == 0


def test_pythonhashseed_must_be_equal_or_unset_even_with_sha256(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    assert [start().run(), start().run()] == [0, HIT]
    monkeypatch.delenv("PYTHONHASHSEED")
    assert start().run() == 0
