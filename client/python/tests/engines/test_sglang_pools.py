"""Models with several host pools, and pages that are split by attention heads."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import sglang_imports  # noqa: F401

# isort: split
import pytest
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

from quarry_store import LocalCluster, Namespace
from quarry_store.errors import ConfigurationError
from sglang_engine import Engine, Start, starter
from sglang_models import COMPRESSED_PAGE, IS_OLD, PAGE
from support import damage, nodes


@pytest.fixture
def start(
    cluster: LocalCluster, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Start]:
    yield from starter(cluster, namespace, monkeypatch, tmp_path)


@pytest.mark.parametrize(
    ("options", "pools"),
    [
        ({"model": "window"}, {"swa"}),
        ({"model": "mamba"}, {"mamba"}),
        ({"model": "sparse"}, {"indexer"}),
        # In this layout, the indexer has no addresses for its pages.
        ({"model": "sparse", "flags": "--hicache-mem-layout layer_first"}, {"indexer"}),
        ({"model": "narrow", "draft": "narrow"}, {"draft"}),
        ({"model": "sparse", "draft": "sparse"}, {"indexer", "draft", "draft_indexer"}),
        (
            {"model": "compressed", "flags": f"--page-size {COMPRESSED_PAGE}"},
            {"swa", "deepseek_v4_c4", "deepseek_v4_c4_indexer", "deepseek_v4_c4_state", "deepseek_v4_c128"},
        ),
    ],
    ids=str,
)
def test_a_second_instance_loads_all_pools(
    start: Start, caplog: pytest.LogCaptureFixture, options: dict[str, Any], pools: set[str]
) -> None:
    pages, reader = start(**options).store_pools(), start(**options)
    assert pages.keys() == reader.pools.keys() >= pools
    assert ("copies the pages" in caplog.text) == ("layer_first" in options.get("flags", ""))
    assert reader.lookup() == 6
    assert reader.load_pools() == pages
    assert reader.storage.client.locked == 0


@pytest.mark.parametrize(("model", "pool", "lengths"), [("window", "swa", [4, 8]), ("mamba", "mamba", [4, 8])])
def test_a_hit_ends_where_a_window_or_state_was_stored(start: Start, model: str, pool: str, lengths: list[int]) -> None:
    writer, reader = (start(model=model, pages=12) for _ in range(2))
    first, second = writer.store_pools(slice(0, 4)), writer.store_pools(slice(4, 8))
    writer.store_pools(slice(8, 12), without=pool)
    assert reader.lookup() == 8
    assert reader.operation.pool_storage_result.restorable_prefix_pages == lengths
    assert reader.storage.client.locked == 8 + len(second[pool])
    assert reader.load_pools() == {"kv": first["kv"] + second["kv"], pool: second[pool]}
    assert reader.storage.client.locked == 0


def test_a_hit_ends_at_the_first_page_without_its_indexer(start: Start) -> None:
    writer, reader = start(model="sparse"), start(model="sparse")
    pages = writer.store_pools(slice(0, 4))
    writer.store_pools(slice(4, 5), without="indexer")
    writer.store_pools(slice(5, 6))
    assert reader.lookup() == 4
    assert reader.storage.client.locked == 8
    assert reader.load_pools() == pages


def test_a_hit_ends_after_the_leading_block_groups(start: Start) -> None:
    """Only SGLang's code for Ascend cards uses this policy, so the test calls the backend itself."""
    engine = start(model="window", pages=8)
    engine.store_pools(without="swa")
    group_ends = [engine.keys[page] for page in (1, 3, 7)]
    engine.storage.batch_set_v2([PoolTransfer(PoolName.SWA, engine.pools["swa"].alloc(3 * PAGE), keys=group_ends)])
    groups = PoolTransfer(PoolName.SWA, hit_policy=PoolHitPolicy.BLOCK_GROUPS, block_pages=2, group_pages=1)
    hit = engine.storage.batch_exists_v2(engine.keys, [groups])
    assert (hit.kv_hit_pages, hit.restorable_prefix_pages) == (4, [2, 4])
    assert hit.extra_pool_hit_pages == {"kv": 8, "swa": 4}
    assert engine.storage.client.locked == 4 + 2


@pytest.mark.parametrize("transfer", [PoolTransfer("unknown"), PoolTransfer(PoolName.SWA, hit_policy="unknown")])
def test_an_unknown_pool_or_policy_is_a_miss_and_leaves_no_lock(start: Start, transfer: PoolTransfer) -> None:
    engine = start(model="window")
    engine.store_pools()
    assert engine.storage.batch_exists_v2(engine.keys, [transfer]).kv_hit_pages == 0
    assert engine.storage.client.locked == 0


@pytest.mark.parametrize("is_looked_up_again", [False, True])
def test_a_hit_that_the_ranks_shorten_leaves_no_lock(start: Start, is_looked_up_again: bool) -> None:
    writer, reader = (start(model="mamba", pages=8) for _ in range(2))
    pages = writer.store_pools(slice(0, 4))
    writer.store_pools(slice(4, 8))
    assert reader.lookup() == 8
    operation = reader.operation
    operation.hash_value, operation.storage_hit_count = operation.hash_value[:4], 4 * PAGE
    if is_looked_up_again:
        reader.storage.batch_exists_v2(operation.hash_value, operation.pool_transfers)
        assert reader.storage.client.locked == 4 + 1
    assert reader.load_pools() == pages
    assert reader.storage.client.locked == 0


def test_a_failed_load_of_kv_unlocks_the_window(start: Start, own_cluster: LocalCluster) -> None:
    options = {"model": "window", "settings": {"cluster": str(own_cluster.file), "namespace": "single"}}
    pages, reader = start(**options).store(), start(**options)
    damage(nodes(own_cluster, "data"), pages[4][1000:1032])
    assert reader.lookup() == 6
    assert reader.load_pools() == {}
    assert reader.storage.client.locked == 0


def test_a_queued_store_keeps_its_weights_in_all_pools(start: Start) -> None:
    writer, is_updated = start(model="window"), threading.Event()
    store = writer.storage.batch_set_v2
    writer.storage.batch_set_v2 = lambda *arguments, **options: is_updated.wait(60) and store(*arguments, **options)
    slots, keys, transfers = writer.new_node(slice(None))
    writer.controller.write_storage(slots, writer.tokens, keys, extra_pools=transfers)
    writer.update(weights=1)
    is_updated.set()
    assert writer.controller.ack_backup_queue.get(timeout=60).completed_tokens == 6 * PAGE
    assert [start(model="window", weights=weights).lookup() for weights in (0, 1)] == [6, 0]


def test_an_update_between_the_loads_of_two_pools_drops_the_hit(start: Start) -> None:
    for weights in (0, 1):
        start(model="window", weights=weights).store_pools()
    reader = start(model="window")
    load = reader.storage.batch_get_v2
    reader.storage.batch_get_v2 = lambda *arguments, **options: reader.update(weights=1) or load(*arguments, **options)
    assert reader.lookup() == 6
    assert reader.load_pools() == {}
    assert reader.storage.client.locked == 0


def test_old_kv_in_the_full_pool_stops_the_sharing_although_the_window_pool_is_empty(start: Start) -> None:
    start(model="window", weights=1).store_pools()
    engine = start(model="window")
    engine.cache.token_to_kv_pool_allocator.full_attn_allocator.alloc(PAGE)
    engine.update(weights=1)
    assert engine.lookup() == 0


@pytest.mark.parametrize(("options", "pool"), [({"model": "mla-mamba"}, "mamba"), ({"draft": "narrow"}, "draft")])
def test_each_rank_has_its_own_heads_and_state_beside_replicated_kv(
    start: Start, options: dict[str, str], pool: str
) -> None:
    def rank(number: int) -> Engine:
        return start("--tp-size 2", rank=number, **{"model": "mla", **options})

    if IS_OLD and pool == "draft":
        with pytest.raises(ConfigurationError, match=r"0\.5\.23 stores only those of the first rank"):
            rank(0)
        return
    first = rank(0).store_pools()
    assert rank(1).lookup() == 0
    second, reader = rank(1).store_pools(), rank(1)
    assert reader.lookup() == 6
    assert reader.load_pools() == {"kv": first["kv"], pool: second[pool]}


def test_a_page_keeps_the_scales_that_lie_in_other_buffers(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    # This pool insists on a CUDA kernel for its copies from the GPU, which the test does not make.
    monkeypatch.setattr(
        MHATokenToKVPoolHost, "can_use_write_back_jit", property(lambda _: True, lambda *_: None), False
    )
    monkeypatch.setattr("sglang.srt.mem_cache.pool_host.mha_mxfp8.can_use_write_back_jit_kernel", lambda **_: True)
    options = {"flags": "--page-size 128", "model": "mxfp8", "page_size": 128}
    if IS_OLD:
        with pytest.raises(ConfigurationError, match="MXFP8"):
            start(**options)
        return
    pages, reader = start(**options).store(), start(**options)
    assert reader.lookup() == 6
    assert reader.load() == pages


def test_a_pool_that_leaves_out_a_part_of_its_pages_is_refused(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    size = MHATokenToKVPoolHost.get_size_per_token
    monkeypatch.setattr(MHATokenToKVPoolHost, "get_size_per_token", lambda pool: size(pool) + 4)
    with pytest.raises(ConfigurationError, match="not provably a whole page"):
        start(model="narrow")


@pytest.mark.parametrize("model", ["mha", "window"])
def test_tensor_parallel_sizes_share_pages_that_are_split_by_heads(start: Start, model: str) -> None:
    def ranks(size: int) -> Iterator[Engine]:
        for rank in range(size):
            flags = f"--tp-size {size} --hicache-mem-layout page_head"
            yield start(flags, {"tp_lcm_size": 4}, model=model, rank=rank, head_num=8 // size, head_dim=16)

    def whole(pages: list[dict[str, list[bytes]]]) -> dict[str, list[bytes]]:
        """Joins the ranks' pages. A page holds K and then V, each by head."""

        def join(parts: tuple[bytes, ...]) -> bytes:
            return b"".join([it[: len(it) // 2] for it in parts] + [it[len(it) // 2 :] for it in parts])

        return {pool: list(map(join, zip(*(rank[pool] for rank in pages), strict=True))) for pool in pages[0]}

    stored = whole([engine.store_pools() for engine in ranks(2)])
    for size in (1, 4):
        assert whole([engine.load_pools() for engine in ranks(size) if engine.lookup() == 6]) == stored


@pytest.mark.parametrize(("layout", "heads"), [("page_first", 8), ("page_head", 1)])
def test_pages_that_cannot_be_split_stay_with_their_size_and_cause_a_warning(
    start: Start, caplog: pytest.LogCaptureFixture, layout: str, heads: int
) -> None:
    def engine(size: int) -> Engine:
        return start(f"--tp-size {size} --hicache-mem-layout {layout}", {"tp_lcm_size": 2}, head_num=heads, head_dim=16)

    assert engine(1).store()
    assert "tp_lcm_size cannot split" in caplog.text
    assert [engine(size).lookup() for size in (1, 2)] == [6, 0]
