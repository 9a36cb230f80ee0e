"""vLLM engines share chunks only with evidence of equal weights, at their start and after updates."""

import re
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import vllm
from huggingface_hub import ResolvedRevision
from vllm.config import VllmConfig
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.engine.core import CheckpointState

from quarry_store import Namespace
from quarry_store._kv.identity import model_files
from quarry_store._kv.vllm import keys as vllm_keys
from quarry_store._kv.vllm.keys import HOOKS
from vllm_either import start
from vllm_rig import CHUNK_TOKENS, HIT, Engine, Start, folder, setting, tensor_parallel, write_model

__all__ = ["folder", "start"]

LONG = range(6 * CHUNK_TOKENS + 1)
LONG_HIT = 6 * CHUNK_TOKENS
STREAMED = {"adjust": setting("model_config", "model_weights", "s3://models/smollm2/v1")}


def loading(weights: int) -> object:
    """Engines that start within this context have these tensors."""
    return patch("vllm_rig.LOADED_WEIGHTS", weights)


def hiding() -> object:
    """The kernels of all engines keep a layer's weights outside its tensors."""
    return patch("quarry_store._kv.identity.tensor_sums._hides_weights", return_value=True)


def sums(engine: Engine) -> int:
    return sum(callable(call.args[0]) for call in engine.core.model_executor.collective_rpc.call_args_list)


def test_the_commit_identifies_a_model_from_a_hub(start: Start) -> None:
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


@pytest.mark.parametrize("salt", ["", "weights-1"])
def test_a_folder_counts_by_its_content_and_not_by_its_path_or_salt(start: Start, tmp_path: Path, salt: str) -> None:
    def reused(name: str, weights: bytes) -> int | None:
        engine = start(path=write_model(tmp_path / name, weights), salt=salt)
        assert sums(engine) == 0
        return engine.run()

    assert [reused("model", b"first"), reused("model", b"other"), reused("copy", b"first")] == [0, 0, HIT]


def test_files_that_are_replaced_during_the_start_are_no_evidence(start: Start, tmp_path: Path) -> None:
    path = write_model(tmp_path, b"first")
    assert start(path=path, adjust=lambda _: write_model(path, b"other")).run() == 0
    assert start(path=path).run() == 0


def test_an_engine_serves_in_private_until_its_files_are_hashed(start: Start) -> None:
    start().run()
    may_finish, examine = threading.Event(), model_files.examine
    with patch.object(model_files, "examine", lambda *it: may_finish.wait(60) and examine(*it)):
        engine = start(waits_for_files=False)
    assert engine.run() == 0

    may_finish.set()
    engine.wait_for_files()
    engine.reset()
    assert engine.run() == HIT


@pytest.mark.parametrize("salt", ["", "weights-1"])
def test_a_streamed_model_counts_by_its_tensors(start: Start, salt: str) -> None:
    def reused(weights: int) -> int | None:
        with loading(weights):
            return start(**STREAMED, salt=salt).run()

    assert [reused(1), reused(2), reused(1)] == [0, 0, HIT]


def test_a_salt_stands_in_only_without_files_and_tensors(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    with hiding():
        assert [start(**STREAMED).run() for _ in range(2)] == [0, 0]
        assert [start(**STREAMED, salt=salt).run() for salt in "aba"] == [0, 0, HIT]
        assert start(adjust=setting("model_config", "model_weights", "s3://models/other"), salt="a").run() == 0
    assert caplog.text.count("shares no blocks") == caplog.text.count('Set Quarry\'s setting "salt"') == 2


@pytest.mark.parametrize("order", [("reset", "update"), ("update", "reset")], ids=" then ".join)
def test_equal_replicas_share_after_an_update_without_any_name(start: Start, order: tuple[str, str]) -> None:
    first, second, third = start(), start(), start()
    assert first.run() == 0
    for step in order:
        first.reset() if step == "reset" else first.update(2)
    assert first.run(LONG) == 0
    second.update(2)
    assert [it.run(LONG) for it in (second, third)] == [LONG_HIT, HIT]


def test_a_resumed_run_that_repeats_a_version_is_separate_and_so_is_another_name(start: Start) -> None:
    def reused(weights: int, version: str, run: object) -> int | None:
        engine = start(training_run=run)
        engine.update(weights, version)
        return engine.run()

    assert [reused(1, "5", "7"), reused(2, "5", "7"), reused(1, "6", "7"), reused(1, "5", "8")] == [0] * 4
    assert reused(1, "5", 7) == HIT


def test_the_tensors_of_every_rank_count_and_tensor_parallel_sizes_differ(start: Start) -> None:
    def reused(size: int, rank: int) -> int | None:
        engine = start(**tensor_parallel(size, canonical=True))
        engine.core.collective_rpc("update_weights")
        engine.write(1, rank)
        return engine.run()

    assert [reused(2, 0), reused(2, 1), reused(1, 0), reused(2, 1)] == [0, 0, 0, HIT]


def test_an_update_is_summed_once_and_only_when_requests_resume(start: Start) -> None:
    engine = start()
    for weights in (1, 2):
        engine.scheduler.set_pause_state(PauseState.PAUSED_NEW)
        request = engine.add()
        engine.update(weights, str(weights))
        engine.step()
        # One sum precedes the first update.
        assert sums(engine) == weights

        engine.scheduler.set_pause_state(PauseState.UNPAUSED)
        assert engine.finish(request) == 0
        engine.run(LONG)
        engine.reset()
        assert sums(engine) == weights + 1


def test_an_engine_with_kv_of_the_old_weights_is_private_until_a_reset(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    unreset, updated = start(), start()
    unreset.run()
    for engine in (unreset, updated):
        engine.update(2)
    unreset.run(LONG)
    assert updated.run(LONG) == 0
    assert caplog.text.count("still holds KV") == 1

    # A trainer resets only the GPU's cache, and the CPU tier must not serve the old KV then.
    assert unreset.core.reset_prefix_cache()
    _, loaded_before, _ = unreset.moved()
    assert unreset.run(LONG) == LONG_HIT
    assert unreset.moved()[1] - loaded_before == 6


def test_a_call_that_keeps_the_weights_keeps_the_sharing(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    engine = start()
    engine.run()
    engine.core.collective_rpc("a_method_of_an_extension")
    start().run(LONG)
    assert engine.run(LONG) == LONG_HIT
    assert "shares no blocks" not in caplog.text


@pytest.mark.parametrize("declare", ["reload_weights", "a version"])
def test_a_replica_that_started_with_the_new_weights_shares_once_it_is_updated_to_them(
    start: Start, tmp_path: Path, declare: str
) -> None:
    updated = start()
    with loading(1):
        restarted = start(path=write_model(tmp_path / "checkpoint", b"new"))
    for engine in (updated, restarted):
        engine.core.collective_rpc(declare if declare == "reload_weights" else "a_method_of_an_extension")
        engine.core.model_executor.models[0].weight.fill_(1)
        if declare == "a version":
            engine.core.set_weight_version("1")
    assert [updated.run(), restarted.run()] == [0, HIT]


def test_a_new_version_shows_an_update_that_was_not_seen(start: Start) -> None:
    def reused(weights: int) -> int | None:
        engine = start()
        engine.write(weights)
        engine.core.set_weight_version("1")
        return engine.run()

    assert [reused(1), reused(2), reused(1)] == [0, 0, HIT]


def test_a_trainer_in_the_process_needs_no_call(start: Start) -> None:
    engine, replica = start(is_in_process=True), start(is_in_process=True)
    start().run()
    assert engine.run() == HIT

    engine.write(1)
    engine.reset()
    assert engine.run() == 0
    replica.write(1)
    assert replica.run() == HIT

    # Without a reset, the engine's own cache has old KV, which must not reach others.
    engine.write(2)
    engine.run(LONG)
    replica.write(2)
    replica.reset()
    assert replica.run(LONG) == 0


def test_hidden_weights_need_a_run_and_a_new_version(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    def reused(run: str | None, version: str | None) -> int | None:
        engine = start(training_run=run)
        engine.update(1, version)
        return engine.run()

    with hiding():
        assert [reused("a", "1"), reused("a", "1")] == [0, HIT]
        assert [reused(None, "1"), reused(None, "1"), reused("a", None), reused("a", None)] == [0] * 4
    assert caplog.text.count('setting "training_run"') == caplog.text.count("version is still 'default'") == 2


def test_a_failed_sum_leaves_the_engine_private_whatever_its_names(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    for engine in (start(salt="a", training_run="a"), start(salt="a", training_run="a")):
        engine.update(1, "1")
        engine.core.model_executor.collective_rpc.side_effect = TimeoutError("injected")
        assert engine.run() == 0
    assert caplog.text.count("cannot sum their tensors") == 2


def test_an_engine_whose_hook_fails_serves_on_and_shares_nothing(
    start: Start, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(HOOKS, "failure", None)
    start().run()
    stored = set(namespace.list())
    engine = start()
    with patch.object(engine.keys.weights, "begin_update", side_effect=RuntimeError("injected")):
        engine.update(1)
    assert engine.core.model_executor.collective_rpc.call_args.args[0] == "finish_weight_update"
    assert engine.run(LONG) == 0
    assert set(namespace.list()) == stored
    assert caplog.text.count("cannot follow its weight updates") == 1


def test_all_but_harmless_calls_end_the_sharing_until_the_next_sum(start: Start) -> None:
    engine = start(harmless_rpcs=["report_memory", "builtins.id"])
    call = engine.core.collective_rpc
    # A sleep needs these parts of the constructor.
    engine.core._checkpoint_state, engine.core.pause_scheduler = CheckpointState.RUNNING, lambda **_: None

    def keeps_keys(function: Callable[..., object], *arguments: object, **options: object) -> bool:
        before = engine.keys.digest("request")
        function(*arguments, **options)
        return engine.keys.digest("request") == before

    assert all(keeps_keys(call, it) for it in ("profile", "sleep", "wake_up", "report_memory", id))
    assert not any(keeps_keys(call, it) for it in ("apply_model", "add_lora", lambda _: None, partial(id), b"pickled"))
    assert [keeps_keys(engine.core.sleep, level) for level in (0, 1, 2)] == [True, True, False]
    assert [keeps_keys(call, "sleep", args=(level,)) for level in (1, 2)] == [True, False]
    assert [keeps_keys(call, "sleep", kwargs={"level": level}) for level in (1, 2)] == [True, False]
    assert HOOKS.failure is None


def test_each_call_that_vllm_itself_makes_is_classified() -> None:
    """A new harmless one would cost a sum of the tensors."""
    root = Path(vllm.__file__).parent
    sources = [file.read_text() for part in ("v1/engine", "entrypoints") for file in (root / part).rglob("*.py")]
    calls = set(re.findall(r'(?<!executor)\.collective_rpc\(\s*"(\w+)"', "".join(sources)))
    assert calls - vllm_keys._HARMLESS_RPCS <= {
        *("apply_model", "reload_weights", "reset_weights", "update_weights"),
        *("finish_weight_update", "start_draft_weight_update", "start_weight_update"),
    }
