"""The HiCache backend, driven by SGLang's radix cache, cache controller and host pools."""

import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import sglang_imports  # noqa: F401

# isort: split
import pytest
import torch

from quarry_store import LocalCluster, Namespace
from quarry_store._kv.sglang import config as sglang_config
from quarry_store._kv.sglang import weights as sglang_weights
from quarry_store._kv.sglang.compat import SGLANG
from quarry_store._kv.sglang.weights import HOOKS
from quarry_store.errors import ConfigurationError
from quarry_store.sglang import QuarryStorage
from sglang_engine import CONFIG, Engine, Start, starter
from sglang_models import IS_OLD, PAGE
from support import damage, eventually, frozen, nodes

YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 512, "rope_theta": 10000.0}
DYNAMIC = {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 10000.0}}


@pytest.fixture
def start(
    cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Start]:
    yield from starter(cluster, namespace, monkeypatch, tmp_path)


@pytest.mark.parametrize(
    ("model", "layout"),
    [
        *((model, layout) for model in ("mha", "mla") for layout in ("page_first", "page_first_direct", "layer_first")),
        ("mha", "page_head"),
        ("asymmetric", "page_first"),
    ],
)
def test_a_second_instance_loads_the_pages_of_the_first(start: Start, model: str, layout: str) -> None:
    writer, reader = (start(f"--hicache-mem-layout {layout}", model=model) for _ in range(2))
    assert reader.pool.layout == layout
    pages = writer.store()
    assert reader.lookup() == len(pages) == 6
    assert reader.load() == pages
    assert reader.storage.client.locked == 0


def test_a_page_is_one_value(start: Start, namespace: Namespace) -> None:
    assert len(start().store()) == len(list(namespace.list())) == 6
    assert start().lookup() == 6


def test_a_hit_of_several_batches_is_not_shortened(start: Start) -> None:
    pages = start(model="narrow", pages=300).store()
    reader = start(model="narrow", pages=300)
    assert reader.lookup() == len(pages) == 300
    assert reader.load() == pages
    assert reader.storage.client.locked == 0


def test_a_hit_survives_the_deletion_of_all_keys(start: Start, namespace: Namespace) -> None:
    # With a lease, the outcome would depend on the speed of this machine.
    pages, reader = start().store(), start(settings={"lease_hits": False})
    assert reader.lookup() == 6
    assert any(namespace.delete_many(namespace.list()))
    assert reader.load() == pages


def test_pages_after_a_gap_are_neither_reported_nor_locked(start: Start) -> None:
    writer, reader = start(), start()
    pages = writer.store(slice(0, 4))
    writer.store(slice(5, 6))
    assert [reader.storage.exists(key) for key in reader.keys[4:]] == [False, True]
    assert reader.lookup() == reader.storage.client.locked == 4
    assert reader.load() == pages


def test_the_locks_of_a_hit_that_sglang_ignores_end_at_once(start: Start) -> None:
    start().store(slice(0, 2))
    reader = start()
    assert reader.lookup() == 2
    assert reader.load() == []
    assert reader.storage.client.locked == 0
    assert reader.storage.client.stats().unused["declined"] == 2


def test_the_locks_of_a_lookup_outside_a_prefetch_expire(start: Start) -> None:
    start().store(slice(0, 2))
    reader = start(settings={"lock_ttl": 1})
    assert reader.storage.batch_exists(reader.keys) == 2
    eventually(lambda: reader.storage.client.locked == 0)


def test_a_prefetch_ends_before_an_altered_page(start: Start, own_cluster: LocalCluster) -> None:
    settings = {"cluster": str(own_cluster.file), "namespace": "single"}
    pages, reader = start(settings=settings).store(), start(settings=settings)
    damage(nodes(own_cluster, "data"), pages[4][1000:1032])
    assert reader.lookup() == 6
    assert reader.load() == pages[:4]
    assert reader.storage.client.locked == 0


def test_a_stalled_cluster_causes_misses_until_it_recovers(
    start: Start, own_cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    settings = {"cluster": str(own_cluster.file), "namespace": "kv"}
    pages, reader = start(settings=settings).store(), start(settings={**settings, "budget": 1})
    eventually(lambda: reader.lookup() == 6 or reader.load())
    with frozen(nodes(own_cluster)):
        assert reader.load() == []
        assert reader.storage.client.locked == 0
        assert reader.lookup() == 0
        assert reader.load() == []
        assert reader.store() == []
    indices = reader.pool.alloc(6 * PAGE)
    eventually(lambda: all(reader.storage.batch_get_v1(reader.keys, indices)))
    assert reader.read(indices) == pages
    # SGLang catches and logs the exceptions of a backend.
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"flags": "--served-model-name other"}),
        ({}, {"flags": "--weight-version 2"}),
        ({}, {"flags": "--quantization fp8"}),
        ({}, {"weights": 1}),
        ({"draft_weights": 0}, {"draft_weights": 1}),
        ({}, {"flags": "--model-impl transformers"}),
        ({}, {"dtype": torch.float8_e4m3fn}),
        ({"dtype": torch.float8_e4m3fnuz}, {"dtype": torch.float8_e4m3fn}),
        ({}, {"flags": "--modelopt-quant fp8"}),
        ({}, {"flags": "--hicache-mem-layout page_head"}),
        ({}, {"flags": "--tp-size 2"}),
        ({}, {"flags": """--json-model-override-args '{"rms_norm_eps": 0.1}'"""}),
        ({}, {"flags": "--mamba-ssm-dtype float16"}),
        ({}, {"flags": "--speculative-draft-model-quantization fp8"}),
        ({}, {"config": {"rope_parameters": YARN}}),
        ({"config": DYNAMIC}, {"config": DYNAMIC, "flags": "--context-length 1024"}),
        (
            {"flags": "--kv-cache-dtype fp8_e5m2", "dtype": torch.float8_e5m2},
            {"flags": "--kv-cache-dtype fp8_e4m3", "dtype": torch.float8_e4m3fn},
        ),
        ({"flags": "--tp-size 2"}, {"flags": "--tp-size 2", "rank": 1}),
        ({"flags": "--pp-size 2"}, {"flags": "--pp-size 2", "rank": 1}),
    ],
    ids=str,
)
def test_instances_whose_bytes_differ_share_no_pages(
    start: Start, first: dict[str, Any], second: dict[str, Any]
) -> None:
    assert start(model="narrow", **first).store()
    assert start(model="narrow", **second).lookup() == 0


@pytest.mark.parametrize(
    ("flag", "contents"),
    [
        ("--quantization-param-path", ['{"scale": 1}', '{"scale": 2}']),
        ("--decrypted-config-file", [json.dumps(CONFIG), json.dumps(CONFIG | {"rope_parameters": YARN})]),
    ],
    ids=["scales", "configuration"],
)
def test_a_file_counts_by_its_content_and_not_by_its_path(
    start: Start, tmp_path: Path, flag: str, contents: list[str]
) -> None:
    def engine(name: str, content: str) -> Engine:
        (tmp_path / name).write_text(content)
        return start(f"{flag} {tmp_path / name}", model="narrow")

    assert engine("a.json", contents[0]).store()
    assert engine("b.json", contents[0]).lookup() == 6
    assert engine("a.json", contents[1]).lookup() == 0


@pytest.mark.parametrize(
    ("name", "first", "second"), [("SGLANG_ROPE_CACHE_FP32", "0", "1"), ("SGLANG_PP_LAYER_PARTITION", "5,7", "7,5")]
)
def test_an_environment_switch_that_changes_the_bytes_separates_instances(
    start: Start, monkeypatch: pytest.MonkeyPatch, name: str, first: str, second: str
) -> None:
    monkeypatch.setenv(name, first)
    assert start(model="narrow").store()
    monkeypatch.setenv(name, second)
    assert start(model="narrow").lookup() == 0


def test_stages_with_other_layers_share_no_pages(start: Start) -> None:
    assert start(model="narrow", start_layer=5, end_layer=9).store()
    assert start(model="narrow", start_layer=7, end_layer=11).lookup() == 0


@pytest.mark.parametrize(
    ("options", "pages"),
    [({"model": "narrow"}, 6), ({"model": "narrow", "dtype": torch.float8_e4m3fn}, 0), ({"model": "sparse"}, 0)],
    ids=["plain", "fp8", "indexer"],
)
def test_only_quantized_pages_depend_on_the_card(
    start: Start, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], pages: int
) -> None:
    def on_card(capability: tuple[int, int]) -> Engine:
        cuda = SimpleNamespace(is_available=lambda: True, get_device_capability=lambda: capability)
        monkeypatch.setattr(sglang_config, "torch", SimpleNamespace(cuda=cuda, version=torch.version))
        return start(**options)

    assert on_card((9, 0)).store()
    assert on_card((10, 0)).lookup() == pages


@pytest.mark.parametrize(("owner", "name", "value"), [(SGLANG, "release", (1, 0, 99)), (torch.version, "hip", "7.0")])
def test_another_release_or_build_shares_no_pages(
    start: Start, monkeypatch: pytest.MonkeyPatch, owner: object, name: str, value: object
) -> None:
    def describe_as_other(*arguments: Any) -> object:
        with patch.object(owner, name, value):
            return sglang_config.describe(*arguments)

    assert start(model="narrow").store()
    monkeypatch.setattr(sglang_weights, "describe", describe_as_other)
    assert start(model="narrow").lookup() == 0


def test_an_argument_of_a_newer_release_separates_instances(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    def with_argument(value: int) -> Engine:
        def describe(arguments: dict[str, Any], runners: Any) -> object:
            return sglang_config.describe(arguments | {"kv_rotation": value}, runners)

        monkeypatch.setattr(sglang_weights, "describe", describe)
        return start(model="narrow")

    assert with_argument(1).store()
    assert [with_argument(value).lookup() for value in (1, 0)] == [6, 0]


def test_instances_that_differ_only_in_their_operation_share_pages(start: Start) -> None:
    config = {"rope_parameters": YARN}
    pages = start(model="narrow", config=config).store()
    flags = """--port 31000 --log-level debug --mem-fraction-static 0.5 --hicache-ratio 3 --context-length 1024
        --chunked-prefill-size 512 --max-running-requests 3 --attention-backend triton --dtype bfloat16"""
    reader = start(flags, model="narrow", config=config)
    assert reader.lookup() == 6
    assert reader.load() == pages


def test_a_request_with_a_cache_salt_misses_unsalted_pages(start: Start) -> None:
    assert start().store()
    assert start().lookup(cache_salt="tenant") == 0


def test_every_mla_rank_loads_the_pages_of_rank_zero(start: Start) -> None:
    pages, reader = start("--tp-size 2", model="mla").store(), start("--tp-size 4", model="mla", rank=3)
    assert reader.lookup() == 6
    assert reader.load() == pages


def test_decode_context_parallelism_is_refused_by_sglang_and_by_the_backend(start: Start) -> None:
    engine = start("--tp-size 2", model="mla")
    backend = QuarryStorage(replace(engine.controller.storage_config, dcp_size=2, logical_page_size=2 * PAGE))
    with pytest.raises(ConfigurationError, match="--dcp-size"):
        backend.register_mem_pool_host(engine.pool)
    with pytest.raises(NotImplementedError, match="DCP"):
        start("--tp-size 2 --dcp-size 2", model="mla")


def test_a_request_to_clear_the_storage_deletes_the_pages_of_this_model_on_all_ranks(start: Start) -> None:
    def rank_one(flags: str) -> Engine:
        return start(f"--tp-size 2 {flags}", model="narrow", rank=1)

    models = ["", "--served-model-name other", "--weight-version 2"]
    assert all(rank_one(flags).store() for flags in models)
    assert start("--tp-size 2", model="narrow").cache.clear_storage_backend() is True
    assert [rank_one(flags).lookup() for flags in models] == [0, 6, 6]


def test_a_server_whose_clear_has_failed_stays_private_until_one_succeeds(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    engine = start(model="narrow")
    assert engine.store()
    with patch.object(engine.storage.client, "clear", side_effect=TimeoutError):
        engine.cache.clear_storage_backend()
    assert engine.storage.batch_exists(engine.keys) == 0
    assert "clear again" in caplog.text

    engine.cache.clear_storage_backend()
    assert engine.store(slice(0, 4))
    assert start(model="narrow").lookup() == 4


def test_a_clear_during_an_update_deletes_the_pages_of_the_new_weights(start: Start) -> None:
    assert start(model="narrow", weights=1).store()
    engine = start(model="narrow")
    with engine.tp_worker.updating() as tensor:
        tensor.fill_(1)
        engine.cache.clear_storage_backend()
    assert engine.lookup() == 0


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"extra": {"interface_v1": 0}}, "interface_v1"),
        ({"extra": {"namespace": "kv"}}, 'under "quarry"'),
        ({"settings": {"bugdet": 1}}, "bugdet"),
    ],
)
def test_an_unsupported_configuration_is_refused_at_start(start: Start, options: dict[str, Any], cause: str) -> None:
    with pytest.raises(ConfigurationError, match=cause):
        start(**options)


def test_an_exception_of_the_adapter_is_a_miss_and_leaves_no_lock(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    assert start(model="narrow").store()
    reader = start(model="narrow")
    assert reader.lookup() == 6
    too_few_slots = reader.pool.alloc(PAGE)
    assert reader.storage.batch_get_v1(reader.keys, too_few_slots) == [False] * 6
    assert reader.storage.batch_set_v1(reader.keys, too_few_slots) == [False] * 6
    assert reader.storage.client.locked == 0
    eventually(lambda: "Quarry's adapter failed in QuarryStorage.batch_get_v1" in caplog.text)


def test_a_hook_that_fails_stops_the_sharing_but_not_the_update(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(HOOKS, "failure", None)
    assert start(model="narrow").store()
    engine = start(model="narrow")
    del engine.tp_worker.token_to_kv_pool_allocator
    engine.update()
    assert engine.lookup() == 0
    assert engine.store() == []
    assert engine.storage.batch_get_v1(engine.keys, engine.pool.alloc(6 * PAGE)) == [False] * 6
    counts = engine.storage.client.stats()
    assert counts.lookups.jobs == counts.loads.jobs == counts.stores.jobs == 0
    assert "cannot follow its weight updates" in caplog.text


def test_sglang_passes_on_what_the_adapter_says_of_another_release(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def start_as(version: str) -> Engine:
        monkeypatch.setattr(SGLANG, "version", version)
        monkeypatch.setattr(SGLANG, "release", tuple(map(int, version.split("."))))
        monkeypatch.delitem(sys.modules, "quarry_store.sglang", raising=False)
        return start(model="narrow")

    with pytest.raises(ConfigurationError, match=r"SGLang 0\.5\.22: install SGLang 0\.5\.23 to 1\.0\.1\. Older"):
        start_as("0.5.22")
    if not IS_OLD:
        assert start_as("9.0.0").store()
        assert "but not with 9.0.0" in caplog.text
    monkeypatch.delattr("sglang.srt.mem_cache.hicache_storage.PoolTransferResult")
    with pytest.raises(ConfigurationError, match=r"SGLang 9\.0\.0.*PoolTransferResult"):
        start_as("9.0.0")
