"""Which SGLang servers share pages: those with evidence of equal weights, from their files or their tensors."""

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import sglang_imports  # noqa: F401

# isort: split
import pytest
import torch
from sglang.srt.arg_groups.lora_hook import check_lora_server_args
from sglang.srt.managers.scheduler_components import weight_updater
from sglang.srt.runtime_context import get_context, get_memory
from sglang.srt.server_args import ServerArgs

import sglang_engine
from quarry_store import LocalCluster, Namespace
from quarry_store._kv.identity.sharing import Evidence
from quarry_store._kv.sglang import files as sglang_files
from quarry_store._kv.sglang import weights as sglang_weights
from quarry_store._kv.sglang.ranks import Ranks
from sglang_engine import Engine, Start, starter
from sglang_models import PAGE
from support import link_blobs, logged_settings

OLD, NEW = "1" * 40, "2" * 40
EXPERTS = "--load-format expert_pack"


@pytest.fixture
def start(
    cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Start]:
    """The model's path is `dummy`: a folder in the working directory, or a repository in the cache `hub` there."""
    publish = sglang_engine.publish

    def publish_with_loras(arguments: ServerArgs, **options: object) -> None:
        """SGLang's launcher parses `--lora-paths` among checks that need a GPU."""
        check_lora_server_args(arguments)
        publish(arguments, **options)

    monkeypatch.setattr(sglang_engine, "publish", publish_with_loras)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.chdir(tmp_path)
    engines = starter(cluster, namespace, monkeypatch, tmp_path)
    yield partial(next(engines), model="narrow")
    next(engines, None)
    assert sglang_weights.HOOKS.failure is None


def write_weights(folder: str, content: bytes = b"weights") -> None:
    Path(folder).mkdir(parents=True, exist_ok=True)
    Path(folder, "model.safetensors").write_bytes(content)


def download(commit: str, name: str = "dummy", cache: str = "hub") -> None:
    """Leaves in a cache what a download of the branch `main` does."""
    write_weights(snapshot := f"{cache}/models--{name}/snapshots/{commit}")
    link_blobs(Path(snapshot))
    Path(f"{cache}/models--{name}/refs").mkdir(exist_ok=True)
    Path(f"{cache}/models--{name}/refs/main").write_text(commit)


def found(engine: Engine) -> int:
    """Unlike `Engine.lookup`, this can be repeated, and leaves no KV in the engine's pools."""
    engine.cache.check_hicache_events()
    return engine.storage.batch_exists(engine.keys)


@pytest.mark.parametrize("flags", ["", "--weight-version 1"])
def test_a_folder_counts_by_its_content_with_or_without_a_version(start: Start, flags: str) -> None:
    def engine(content: bytes) -> Engine:
        write_weights("dummy", content)
        return start(flags)

    assert engine(b"first").store()
    assert [found(engine(content)) for content in (b"other", b"first")] == [0, 6]


@pytest.mark.parametrize(
    ("flags", "name", "cache"),
    [
        ("--weight-version 1", "dummy", "hub"),
        ("--revision main", "dummy", "hub"),
        ("--download-dir own", "dummy", "own"),
        ("--speculative-draft-model-path draft", "draft", "hub"),
        ("--lora-paths sql=adapter", "adapter", "hub"),
    ],
)
def test_a_repository_counts_by_its_cached_commit(start: Start, flags: str, name: str, cache: str) -> None:
    def engine(commit: str) -> Engine:
        download(commit, name, cache)
        return start(flags)

    download(OLD, cache=cache)
    assert engine(OLD).store()
    assert [found(engine(commit)) for commit in (NEW, OLD)] == [0, 6]


def test_a_repository_that_was_altered_in_the_cache_does_not_share_with_its_commit(start: Start) -> None:
    download(OLD)
    assert start().store()
    write_weights(f"hub/models--dummy/snapshots/{OLD}", b"fine-tuned")
    assert found(start()) == 0


def test_a_pinned_commit_shares_with_the_branch_that_had_it(start: Start) -> None:
    download(OLD)
    assert start().store()
    download(NEW)
    assert found(start(f"--revision {OLD}", launched_ago=60)) == 6


def test_a_server_that_downloads_its_model_shares_but_one_whose_ref_may_have_moved_goes_by_its_tensors(
    start: Start,
) -> None:
    download(NEW)
    assert start().store()
    assert found(start(launched_ago=60)) == 6

    download(OLD)
    download(NEW)
    assert start(launched_ago=60).store(slice(0, 4))
    assert [found(start(launched_ago=60, weights=weights)) for weights in (0, 1)] == [4, 0]


def test_two_caches_with_different_commits_are_no_evidence(start: Start) -> None:
    download(OLD)
    assert start().store()
    download(NEW, cache="own")
    assert start().store()
    assert found(start("--download-dir own")) == 0


@pytest.mark.parametrize(
    "options",
    [
        {"launched_ago": 60},
        {"flags": "--load-format dummy"},
        {"flags": "--load-format remote_instance"},
        {"flags": "--weight-cache-mode client"},
        {"flags": "--speculative-draft-model-path s3://models/draft"},
    ],
    ids=str,
)
def test_a_server_that_may_not_have_loaded_the_files_goes_by_its_tensors(start: Start, options: dict[str, Any]) -> None:
    write_weights("dummy")
    assert start().store()
    assert start(**options).store(slice(0, 4))
    assert [found(start(weights=weights, **options)) for weights in (0, 1)] == [4, 0]


def test_a_loader_that_chooses_other_files_of_the_folder_has_other_keys(start: Start) -> None:
    write_weights("dummy")
    assert start().store()
    assert [found(start(f"--load-format {loader}")) for loader in ("safetensors", "pt")] == [6, 0]


def test_a_server_starts_before_its_files_are_hashed_and_shares_afterwards(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_weights("dummy")
    assert start().store()
    may_read, examine = threading.Event(), sglang_files.examine
    monkeypatch.setattr(sglang_files, "examine", lambda *arguments: may_read.wait(60) and examine(*arguments))
    with patch.object(Engine, "settle"):
        engine = start()
    assert found(engine) == 0
    may_read.set()
    engine.settle()
    assert found(engine) == 6


def test_a_name_stands_in_only_where_neither_files_nor_tensors_cover_the_weights(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    assert start(EXPERTS).store()
    assert found(start(EXPERTS)) == 0
    assert "Set --weight-version" in caplog.text

    assert start(f"{EXPERTS} --weight-version a").store()
    others = ["--weight-version a", "--weight-version b", "--weight-version a --revision other"]
    assert [found(start(f"{EXPERTS} {flags}")) for flags in others] == [6, 0, 0]


def test_after_an_update_such_a_name_needs_a_new_version_and_a_run(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    def updated(version: str | None, run: str | None) -> Engine:
        engine = start(EXPERTS, settings={"training_run": run})
        engine.update(version)
        return engine

    for version, run, pages in [("2", "a", 6), (None, "a", 0), ("2", None, 0)]:
        assert updated(version, run).store()
        assert found(updated(version, run)) == pages
    assert "Send a new weight_version" in caplog.text
    assert 'setting "training_run"' in caplog.text


@pytest.mark.parametrize("version", [None, "2"])
def test_equal_replicas_share_after_an_update_and_a_run_that_repeats_its_version_does_not(
    start: Start, version: str | None
) -> None:
    def updated(weights: int) -> Engine:
        engine = start()
        engine.update(version, weights)
        return engine

    write_weights("dummy")
    assert start().store(slice(0, 4))
    assert updated(1).store()
    assert [found(updated(weights)) for weights in (1, 2)] == [6, 0]


def test_an_update_of_the_draft_alone_changes_the_keys(start: Start) -> None:
    assert start(draft_weights=1).store()
    engine = start(draft_weights=0)
    with engine.draft_worker.updating() as tensor:
        tensor.fill_(1)
    assert found(engine) == 6


def test_a_run_separates_only_servers_with_a_version(start: Start) -> None:
    for flags, pages in [("", 6), ("--weight-version 1", 0)]:
        assert start(flags, settings={"training_run": "a"}).store()
        assert found(start(flags, settings={"training_run": "b"})) == pages


def test_a_queued_store_keeps_its_weights_and_old_kv_stays_private_until_a_flush(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    writer, is_updated = start(), threading.Event()
    store = writer.controller.page_set_func
    writer.controller.page_set_func = lambda *arguments: is_updated.wait(60) and store(*arguments)
    writer.controller.write_storage(writer.pool.alloc(4 * PAGE), writer.tokens, writer.keys[:4])
    writer.update(weights=1)
    is_updated.set()
    assert writer.controller.ack_backup_queue.get(timeout=60).completed_tokens == 4 * PAGE
    assert writer.store()
    assert "POST /flush_cache" in caplog.text
    writer.cache.reset()
    assert writer.store(slice(0, 5))
    assert [found(start(weights=weights)) for weights in (0, 1)] == [4, 5]


def test_kv_from_the_middle_of_an_update_stays_private_even_if_the_weights_end_up_equal(start: Start) -> None:
    engine = start()
    with engine.tp_worker.updating():
        assert engine.store()
        engine.cache.reset()
        assert found(engine) == 0
        assert engine.store()
    assert found(engine) == 0
    assert engine.store()
    assert found(start()) == 0


def test_a_trainer_that_releases_the_memory_causes_one_sum_when_all_is_back(start: Start) -> None:
    assert start(weights=1).store()
    engine = start()
    with patch.object(sglang_weights, "sum_tensors", wraps=sglang_weights.sum_tensors) as sums:
        engine.weight_updater.offload_tags = {"kv_cache"}
        weight_updater._import_static_state(engine.tp_worker.model, {"buffers": []})
        assert found(engine) == 0
        engine.update(weights=1)
        assert found(engine) == 0
        engine.weight_updater.offload_tags = set()
        assert [found(engine), found(engine)] == [6, 6]
    sums.assert_called_once()


def test_resumed_memory_and_a_new_version_count_as_updates(start: Start) -> None:
    write_weights("dummy")
    assert start().store()
    assert start("--weight-version 2").store()

    engine = start()
    weight_updater._import_static_state(engine.tp_worker.model, {"buffers": []})
    assert found(engine) == 0
    engine = start()
    get_context().override("scheduler.weight_version", weight_version="2")
    assert found(engine) == 0


def test_a_version_that_follows_its_update_needs_no_second_flush(start: Start) -> None:
    assert start("--weight-version 2", weights=1).store()
    engine = start()
    engine.update(weights=1)
    assert engine.store(slice(0, 4))
    get_context().override("scheduler.weight_version", weight_version="2")
    assert found(engine) == 6


def test_a_backend_that_is_first_attached_later_goes_by_the_tensors_and_distrusts_the_cache(start: Start) -> None:
    assert start(weights=1).store(slice(0, 4))
    write_weights("dummy")
    assert start().store()
    extra_config = get_memory().hicache_storage_backend_extra_config

    engine = start()
    engine.detach()
    # This is the state of a process that has never had the backend.
    sglang_weights.Server.current = None
    engine.update(weights=1)
    engine.pool.alloc(PAGE)
    engine.attach(extra_config)
    assert found(engine) == 0
    engine.cache.reset()
    assert found(engine) == 4


def test_a_detached_backend_follows_an_update(start: Start) -> None:
    assert start(weights=1).store(slice(0, 4))
    engine = start()
    engine.detach()
    engine.update(weights=1)
    engine.attach(get_memory().hicache_storage_backend_extra_config)
    assert found(engine) == 4


@pytest.mark.parametrize("flags", ["--lora-paths sql=adapter", "--uno-lora-path adapter"])
def test_a_retrained_lora_has_other_keys_also_after_an_update(start: Start, flags: str) -> None:
    def engine(content: bytes) -> Engine:
        write_weights("adapter", content)
        engine = start(flags)
        engine.update(weights=1)
        return engine

    assert engine(b"first").store()
    assert [found(engine(content)) for content in (b"other", b"first")] == [0, 6]


def test_equal_loras_at_other_paths_share_no_pages(start: Start) -> None:
    def engine(first: str, second: str) -> Engine:
        write_weights(first, b"first")
        write_weights(second, b"second")
        return start(f"--lora-paths {first} {second}")

    assert engine("a", "b").store()
    # The adapter `b` has the same ID as before, and other weights.
    assert found(engine("b", "c")) == 0


@pytest.mark.parametrize(("path", "cause"), [("/missing", "are in no local folder"), ("adapter", "changed while")])
def test_a_lora_of_unknown_content_ends_sharing(
    start: Start, path: str, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    write_weights("adapter")
    assert start(f"--lora-paths sql={path}", launched_ago=60).store()
    assert found(start(f"--lora-paths sql={path}", launched_ago=60)) == 0
    assert f"{path}' {cause}" in caplog.text


def test_the_log_shows_why_two_servers_do_not_share(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    def logged(flags: str = "", **options: Any) -> set[str]:
        caplog.clear()
        start(flags, **options)
        return logged_settings(caplog.text)

    download(OLD)
    caplog.set_level(logging.INFO, "quarry_store.keys")
    first = logged()
    assert {f'weights="dummy@{OLD[:12]}"', "pages.page_size=64", "pages.tp_size_or_lcm=1"} < first
    assert logged("--tp-size 2 --page-size 32 --dtype float16", config={"rms_norm_eps": 0.1}, page_size=32) - first == {
        *("pages.tp_size_or_lcm=2", "kv_pool.shares=2", 'precision.dtype="torch.float16"', "model.rms_norm_eps=0.1"),
        *("pages.page_size=32", "kv_pool.page.size=32", "kv_pool.bytes=[4096,4096]"),
    }


class TestRanks:
    """The engine is rank 0, and the test reports for rank 1."""

    @pytest.fixture
    def other(self, monkeypatch: pytest.MonkeyPatch) -> Ranks:
        store = torch.distributed.HashStore()
        monkeypatch.setattr(Ranks, "of_server", lambda: Ranks(store, 0, 2))
        other = Ranks(store, 1, 2)
        other.report("model files", "start", None)
        write_weights("dummy")
        return other

    def test_a_rank_stays_private_until_all_have_summed_and_follows_the_weights_of_the_others(
        self, start: Start, other: Ranks
    ) -> None:
        def update(number: int, others_weights: str) -> None:
            engine.cache.reset()
            engine.update()
            # The other rank's last report is that of the previous update.
            assert found(engine) == 0
            other.report("tensors", repr([number, 0, "default"]), Evidence(others_weights))
            engine.settle()

        engine = start()
        update(1, "first")
        assert engine.store()
        update(2, "other")
        assert found(engine) == 0
        update(3, "first")
        assert found(engine) == 6

    def test_only_the_first_lookup_waits_for_the_other_ranks(
        self, start: Start, other: Ranks, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        engine, waits = start(), Mock()
        monkeypatch.setattr(sglang_weights, "wait", waits)
        engine.update()
        engine.cache.check_hicache_events()
        waits.assert_not_called()
        for _ in range(2):
            assert engine.lookup() == 0
            assert engine.load() == []
        waits.assert_called_once()
        other.report("tensors", repr([1, 0, "default"]), Evidence("tensors:other"))

    def test_a_rank_that_never_reports_leaves_the_others_private(
        self, start: Start, other: Ranks, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
    ) -> None:
        monkeypatch.setattr(sglang_weights, "_GATHER_SECONDS_MAX", 0.01)
        engine = start()
        assert engine.store()
        engine.cache.reset()
        engine.update()
        engine.settle()
        assert found(engine) == 0
        assert "Not all ranks have reported" in caplog.text

    def test_hosts_with_different_files_go_by_their_tensors(self, start: Start, other: Ranks) -> None:
        assert start().store()
        other.report("model files", "start", Evidence("files:other"))
        other.report("tensors", repr([0, 0, "default"]), Evidence("tensors:other"))
        assert found(start()) == 0


def test_one_rank_of_a_host_reads_the_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SGLANG_RUN_ID", "launch")
    store, read = torch.distributed.HashStore(), Mock(return_value=Evidence("files"))
    with ThreadPoolExecutor(4) as ranks:
        futures = ranks.map(lambda rank: sglang_files._on_each_host(Ranks(store, rank, 4), "files", read), range(4))
        assert [future.result(60) for future in futures] == [Evidence("files")] * 4
    read.assert_called_once()
