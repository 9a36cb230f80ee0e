"""The LMCache adapter, driven by LMCache's storage manager and configured from its docs page."""

import ast
import json
import logging
import os
import re
import select
import shlex
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

os.environ["LMCACHE_TRACK_USAGE"] = "false"
os.environ["DO_NOT_TRACK"] = "1"

import pytest
import torch
from lmcache.v1.distributed import storage_manager
from lmcache.v1.distributed.api import GroupedObjectKeys, MemoryLayoutDesc, ObjectKey, PrefetchHandle, PrefetchTaskSpec
from lmcache.v1.distributed.config import parse_args
from lmcache.v1.distributed.serde import (
    AsyncSerdeProcessor,
    Deserializer,
    SerdeConfig,
    Serializer,
    register_serde_factory,
)
from lmcache.v1.distributed.storage_manager import StorageManager
from lmcache.v1.memory_management import MemoryObj
from lmcache.v1.platform import current_device_spec
from prometheus_client import REGISTRY

import quarry_store
from quarry_store import LocalCluster, Namespace
from quarry_store._kv.lmcache.compat import LMCACHE
from quarry_store._kv.lmcache.keys import Keys
from quarry_store._kv.lmcache.marks import VOID_SALT, mark, marked_server, salt_prefix, salt_suffix
from quarry_store._kv.lmcache.members import ADAPTER_MEMBERS, CONNECTOR_MEMBERS, check_members
from quarry_store.blocks import BlockClient, BlockStats, Queue
from quarry_store.errors import ConfigurationError
from quarry_store.lmcache import QuarryL2Adapter
from support import MIB, code_blocks, damage, eventually, frozen, logged_settings, nodes, payload, run_python

IS_0_5_6 = LMCACHE.is_before((0, 5, 7))


def layout(*shape: int, dtype: torch.dtype = torch.bfloat16) -> MemoryLayoutDesc:
    return MemoryLayoutDesc([torch.Size(shape)], [dtype])


QWEN = layout(2, 24, 256, 128)  # 3 MiB: K and V, layers, tokens, width.
SMALL = layout(2, 2, 256, 64)


def row(count: int, shape: MemoryLayoutDesc = SMALL, **fields: Any) -> GroupedObjectKeys:
    """The first chunks of a prompt, for one rank and object group."""
    keys = [ObjectKey(payload(index, 32), **{"model_name": "qwen", "kv_rank": 0, **fields}) for index in range(count)]
    return GroupedObjectKeys(keys, keys[0].object_group_id, shape)


def marked(
    count: int, path: str = "/models/qwen", weights: int = 1, server: int = 0, *, is_private: bool = False
) -> GroupedObjectKeys:
    """Chunks from Quarry's connector."""
    salt = salt_prefix(payload(weights, 32), is_private=is_private) + salt_suffix(None)
    return row(count, model_name=mark(path, server), cache_salt=salt)


def content(key: ObjectKey, size: int) -> bytes:
    """Small integers in bfloat16, which survive FP8 and compress."""
    numbers = torch.frombuffer(bytearray(payload(_without_path(key), size // 2)), dtype=torch.uint8) % 8
    return numbers.to(torch.bfloat16).view(torch.uint8).numpy().tobytes()


def _without_path(key: ObjectKey) -> object:
    return (key.cache_salt, key.chunk_hash) if marked_server(key.model_name) is not None else key


class Server:
    """The storage half of an LMCache server."""

    def __init__(self, *, l1_mib: int = 64, serde: dict[str, Any] | None = None, **settings: object) -> None:
        words = shlex.split(code_blocks("docs/use/engines/lmcache.md", "sh")[0])
        *arguments, text = words[words.index("server") + 1 :]
        adapter = json.loads(text)
        adapter["adapter_params"] |= settings
        adapter["serde"] = serde
        config = parse_args([*arguments, json.dumps(adapter), "--l1-size-gb", str(l1_mib / 1024)])
        memory = config.l1_manager_configs[0].memory_config
        memory.init_size_in_bytes = 64 * MIB  # The command line takes only whole GiB.
        memory.shm_name = ""  # Servers in one process would share the default name.
        self.manager = StorageManager(config)
        [(_, self.adapter)] = self.manager.l2_adapters()

    def status(self, name: str) -> Any:
        return self.adapter.report_status()[name]

    def stats(self) -> BlockStats:
        return getattr(self.adapter, "inner_adapter", self.adapter)._client.stats()

    def store(self, chunks: GroupedObjectKeys) -> bool:
        """Writes to L1, and returns the result that the store controller gets from the adapter."""
        objects = self.manager.reserve_write(chunks.keys, chunks.layout_desc)
        for key, chunk in objects.items():
            chunk.byte_array.cast("B")[:] = content(key, chunk.get_size())
        results, pop = {}, self.adapter.pop_completed_store_tasks

        def observe() -> object:
            results.update(completed := pop())
            return completed

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.adapter, "pop_completed_store_tasks", observe)
            if IS_0_5_6:
                self.manager.finish_write(chunks.keys)
            else:
                self.manager.finish_write(chunks.keys, storage_manager.l1_owners_of(objects))
            [result] = eventually(lambda: results).values()
        return result.is_successful()

    def submit(self, *rows: GroupedObjectKeys) -> PrefetchHandle:
        return self.manager.submit_prefetch_task(PrefetchTaskSpec(list(rows)))

    def collect(self, handle: PrefetchHandle) -> list[int]:
        """Checks the bytes of every hit, and returns the number of hits in each row."""
        result = eventually(lambda: self.manager.query_prefetch_status(handle))
        keys = list(result.l1_owners)
        with self.manager.read_prefetched_results(keys) as objects:
            for key, chunk in zip(keys, objects, strict=True):
                assert bytes(chunk.byte_array) == content(key, chunk.get_size())
        self.manager.finish_read_prefetched(keys)
        hits = [cells.popcount() for cells in result.hit_cells]
        assert sum(hits) == len(keys)
        return hits

    def fetch(self, *rows: GroupedObjectKeys) -> list[int]:
        hits = self.collect(self.submit(*rows))
        assert self.status("locked") == 0
        return hits

    def before_load(self, action: Callable[[], object]) -> None:
        submit = self.adapter.submit_load_task

        def delayed(*arguments: object) -> int:
            action()
            return submit(*arguments)

        self.adapter.submit_load_task = delayed


Start = Callable[..., Server]


@pytest.fixture
def start(cluster: LocalCluster, namespace: Namespace) -> Iterator[Start]:
    servers: list[Server] = []

    def start(own: LocalCluster | None = None, **options: Any) -> Server:
        place = {"cluster": str(own.file)} if own else {"cluster": str(cluster.file), "namespace": namespace.name}
        # Most tests use the keys of LMCache's own connectors, which need a salt.
        servers.append(Server(**{"budget": 60, "salt": "weights-1", **place, **options}))
        return servers[-1]

    yield start
    # Each storage manager waits about a second for its threads.
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda server: server.manager.close(), servers))


def test_a_second_server_loads_all_ranks_and_groups_of_a_hybrid_model(start: Start) -> None:
    state = MemoryLayoutDesc([torch.Size([4, 3, 500]), torch.Size([4, 16, 64])], [torch.bfloat16, torch.float32])
    ranks = [ObjectKey.ComputeKVRank(2, rank, 2, rank) for rank in range(2)]
    rows = [row(3, QWEN, kv_rank=rank) for rank in ranks]
    rows += [replace(row(3, state, kv_rank=rank, object_group_id=1), sliding_window_size=1) for rank in ranks]
    assert all(map(start().store, rows))
    assert start().fetch(*rows) == [3, 3, 1, 1]


def test_chunks_of_another_model_rank_group_salt_or_layout_are_separate(start: Start) -> None:
    writer, reader = start(), start()
    half = row(1, layout(2, 2, 256, 64, dtype=torch.float16))
    assert writer.store(row(1))
    for fields in ({"model_name": "llama"}, {"kv_rank": 1}, {"object_group_id": 1}, {"cache_salt": "tenant"}):
        assert reader.fetch(row(1, **fields)) == [0]
    assert reader.fetch(half) == reader.fetch(row(1, layout(2, 4, 256, 32))) == [0]
    assert start().store(half)
    assert reader.fetch(half) == reader.fetch(row(1)) == [1]


def test_marked_chunks_need_no_salt_and_are_shared_by_their_digest_whatever_the_path(start: Start) -> None:
    assert start(salt=None).store(marked(2))
    reader = start(salt=None)
    assert reader.fetch(marked(2)) == reader.fetch(marked(2, "/elsewhere")) == [2]
    assert reader.fetch(marked(2, weights=2)) == reader.fetch(marked(2, server=1)) == [0]
    assert start(salt="1").fetch(marked(2)) == [0]


def test_a_cache_salt_cannot_pass_for_the_mark(start: Start) -> None:
    forged = row(1, model_name="/models/qwen", cache_salt=marked(1).keys[0].cache_salt)
    for salt in (None, "1"):
        assert start(salt=salt).store(forged)
        assert start(salt=salt).fetch(marked(1)) == [0]


@pytest.mark.parametrize(
    ("salt", "chunks"),
    [
        (None, row(2)),
        ("1", marked(2, is_private=True)),
        ("1", row(2, model_name=mark("qwen", 0), cache_salt=VOID_SALT)),
    ],
    ids=["unmarked", "private", "void"],
)
def test_private_chunks_stay_in_l1(
    start: Start, namespace: Namespace, salt: str | None, chunks: GroupedObjectKeys
) -> None:
    server = start(salt=salt)
    assert server.store(chunks)
    assert (server.fetch(chunks), start(salt=salt).fetch(chunks)) == ([2], [0])
    assert (server.stats().lookups.jobs, list(namespace.list())) == (0, [])


def test_a_store_of_shared_and_private_chunks_takes_only_the_shared(start: Start) -> None:
    server = start(salt=None)
    assert server.store(replace(marked(2), keys=marked(3, is_private=True).keys + marked(2).keys))
    assert (server.stats().stores.blocks, start(salt=None).fetch(marked(2))) == (2, [2])


def test_unmarked_chunks_are_shared_only_under_the_same_salt(start: Start) -> None:
    assert start(salt="1").store(row(1))
    assert [start(salt=salt).fetch(row(1)) for salt in (1, "2", None)] == [[1], [0], [0]]


@pytest.mark.parametrize(("salt", "words"), [(None, 'shares no chunks.*"salt"'), ("hunter2", "LoRA.*cache_salt")])
def test_the_log_has_the_identity_and_one_remedy_for_unmarked_chunks(
    start: Start, namespace: Namespace, caplog: pytest.LogCaptureFixture, salt: str | None, words: str
) -> None:
    caplog.set_level(logging.INFO, "quarry_store.keys")
    server = start(salt=salt, serde={"type": "fp8"})
    for chunks in (marked(1), row(1), row(2)):
        assert server.fetch(chunks) == [0]
    serde, identity, *layouts, warning = (it.getMessage() for it in caplog.records if it.name == "quarry_store.keys")
    assert serde.endswith('keys contain serde.type="fp8"')
    assert re.search(f"namespace '{namespace.name}': sharing as [0-9a-f]{{12}}, ", identity)
    assert ('salt="#' in identity) == bool(salt)
    assert "hunter2" not in identity + warning
    shape = 'group_0.layout="torch.bfloat16[2, 2, 256, 64]"'
    assert [it.partition("keys contain ")[2] for it in layouts] == [
        f"{shape} group_0.server=0 group_0.world_size=0",
        f'{shape} group_0.model="qwen" group_0.world_size=0',
    ]
    assert re.search(words, warning)
    assert "QuarryLMCacheConnector" in warning


def test_the_log_names_a_serdes_settings_and_the_world_size_but_no_key(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def logged(key: bytes, bits: int, world_size: int) -> set[str]:
        caplog.clear()
        (file := tmp_path / "key").write_bytes(key)
        serde = SerdeConfig("aesgcm", {"master_key_path": str(file), "aes_bits": bits, "unlisted": "hunter2"})
        ranks = [ObjectKey.ComputeKVRank(world_size, rank, world_size, rank) for rank in range(world_size)]
        Keys("kv", None, serde).record_layouts([row(1, kv_rank=rank).keys[0] for rank in ranks], {0: SMALL})
        assert caplog.text.count("group_0.layout") == 1
        assert not re.search(f"hunter|{key.hex()[:12]}", caplog.text)
        return logged_settings(caplog.text)

    caplog.set_level(logging.INFO, "quarry_store.keys")
    first = logged(payload(1, 32), 128, 1)
    assert logged(payload(1, 32), 256, 2) - first == {"serde.aes_bits=256", "group_0.world_size=2"}
    assert [it.partition("=")[0] for it in logged(payload(2, 32), 128, 1) - first] == ["serde.master_key_path"]


def test_a_key_without_a_serde_keeps_its_released_form(
    start: Start, cluster: LocalCluster, namespace: Namespace
) -> None:
    [key] = row(1).keys
    assert start(salt="1").store(row(1))
    released = f'["lmcache", "qwen", 0, 0, "torch.bfloat16[2, 2, 256, 64]", "", "{key.chunk_hash.hex()}", "1"]'
    with BlockClient(cluster.file, namespace.name, budget=60) as blocks:
        assert blocks.lookup([released]).wait().ok == [True]


def test_a_field_that_a_newer_release_adds_to_its_keys_separates_chunks(start: Start) -> None:
    @dataclass(frozen=True)
    class Key:
        chunk_hash: bytes
        model_name: str = "qwen"
        kv_rank: int = 0
        object_group_id: int = 0
        cache_salt: str = ""
        revision: str = ""

    server = start()
    assert server.store(row(1))
    keys = [Key(payload(0, 32)), Key(payload(0, 32), revision="2")]
    task = server.adapter.submit_lookup_and_lock_task(keys, {0: SMALL})
    [found] = eventually(lambda: [it for it in [server.adapter.query_lookup_and_lock_result(task)] if it is not None])
    assert [found.test(0), found.test(1)] == [True, False]


def test_a_long_hit_is_not_shortened(start: Start) -> None:
    assert start().store(row(1500, layout(2, 1, 16, 64)))
    assert start().fetch(row(1600, layout(2, 1, 16, 64))) == [1500]


def test_concurrent_requests_all_end_and_leave_no_event_fd_signalled(start: Start) -> None:
    chunks = row(160, layout(2, 1, 16, 64))
    assert start().store(chunks)
    reader = start()
    handles = [reader.submit(replace(chunks, keys=chunks.keys[first::40])) for first in range(40)]
    assert list(map(reader.collect, handles)) == [[4]] * 40
    assert reader.status("locked") == 0
    assert reader.store(row(1, model_name="llama"))
    poll = select.poll()
    for kind in ("store", "lookup_and_lock", "load"):
        poll.register(getattr(reader.adapter, f"get_{kind}_event_fd")(), select.POLLIN)
    eventually(lambda: not poll.poll(0))


@pytest.mark.parametrize("serde", [None, {"type": "fp8"}], ids=["plain", "serde"])
def test_a_queue_keeps_hits_that_exceed_l1_together(start: Start, serde: dict[str, str] | None) -> None:
    prompts = [row(4, cache_salt=str(user)) for user in range(12)]
    writer, reader = start(serde=serde), start(serde=serde, l1_mib=2)
    assert writer.fetch(prompts[0]) == [0]
    assert all(map(writer.store, prompts))

    # L1 holds four prompts, and the engine reads none until a hit has to wait.
    waiting = list(map(reader.submit, prompts))
    eventually(lambda: reader.stats().lookups.jobs > reader.stats().loads.jobs >= (2 if serde else 3))
    while waiting:
        ready = eventually(lambda: [it for it in waiting if reader.manager.wait_prefetch_status(it, 0)])[0]
        waiting.remove(ready)
        assert reader.collect(ready) == [4]
    assert (reader.status("locked"), reader.manager.get_l1_usage()[0], reader.stats().unused) == (0, 0, {})


def test_a_hit_evicts_idle_chunks_from_l1(start: Start) -> None:
    assert start().store(row(8))
    reader = start(l1_mib=2)
    # This stays below the usage at which LMCache evicts by itself.
    assert reader.store(row(12, model_name="llama"))
    assert reader.fetch(row(8)) == [8]


def test_hits_stop_waiting_for_an_engine_that_reads_nothing(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = row(10), row(10, model_name="llama")
    assert all(map(start().store, [first, second]))
    reader = start(l1_mib=2)
    unread = reader.submit(first)
    assert reader.manager.wait_prefetch_status(unread, 60)

    for patience in (0.05, 3600):
        monkeypatch.setattr("quarry_store._kv.lmcache.admission._PATIENCE", patience)
        assert reader.fetch(second) == [0]
    assert reader.stats().unused == {"no_room": 20}
    assert reader.collect(unread) == reader.fetch(second) == [10]


def test_requests_for_one_document_share_one_load(start: Start) -> None:
    assert start().store(row(4))
    reader = start()
    handles = [reader.submit(row(5)) for _ in range(32)]
    assert all(reader.manager.wait_prefetch_status(handle, 60) for handle in handles)
    assert list(map(reader.collect, handles)) == [[4]] * 32
    assert (reader.stats().loads.blocks, reader.status("locked"), reader.manager.get_l1_usage()[0]) == (4, 0, 0)


@pytest.mark.parametrize("use", ["lookup"] if IS_0_5_6 else ["lookup", "touch"])
@pytest.mark.parametrize("serde", [None, {"type": "fp8"}], ids=["plain", "serde"])
def test_a_conversation_in_use_regains_its_lost_beginning(
    start: Start, namespace: Namespace, monkeypatch: pytest.MonkeyPatch, use: str, serde: dict[str, str] | None
) -> None:
    monkeypatch.setattr("quarry_store._kv.lmcache.repairs._TRUST_SECONDS", 1e-6)
    server, other = start(serde=serde), start(serde=serde)
    assert server.fetch(row(3)) == [0]
    assert server.store(row(3))
    namespace.delete_many(list(namespace.list()))
    assert server.store(replace(row(4), keys=row(4).keys[3:]))
    assert other.fetch(row(4)) == [0]

    if use == "lookup":
        assert server.fetch(row(5)) == [4]
    else:
        server.manager.touch_cached_keys(row(4).keys)
    eventually(lambda: other.fetch(row(4)) == [4])
    assert server.status("locked") == 0


def test_hits_that_are_never_loaded_are_unlocked_and_counted(start: Start) -> None:
    prompt = row(4, QWEN)
    assert start().store(replace(prompt, keys=prompt.keys[:1] + prompt.keys[2:]))
    large, small = start(), start(l1_mib=2)
    assert (large.fetch(prompt), large.stats().unused) == ([1], {"gap": 2})
    assert (small.fetch(prompt), small.stats().unused) == ([0], {"gap": 2, "no_room": 1})


def test_a_hit_survives_a_delete_between_lookup_and_load(start: Start, namespace: Namespace) -> None:
    assert start().store(row(2, QWEN))
    # With a lease, the outcome would depend on the speed of this machine.
    reader = start(lease_hits=False)
    reader.before_load(lambda: namespace.delete_many(list(namespace.list())))
    assert reader.fetch(row(2, QWEN)) == [2]
    assert not list(namespace.list())


def test_a_damaged_chunk_ends_the_hit(own_cluster: LocalCluster, start: Start) -> None:
    assert start(own_cluster).store(row(3))
    damage(nodes(own_cluster, "data"), content(row(3).keys[1], 128))
    reader = start(own_cluster)
    assert (reader.fetch(row(3)), reader.stats().unused) == ([1], {"load_failed": 1})


def test_a_stalled_cluster_causes_misses_until_it_resumes(own_cluster: LocalCluster, start: Start) -> None:
    assert start(own_cluster).store(row(2))
    server = start(own_cluster, budget=1)
    eventually(lambda: server.fetch(row(2)) == [2])
    with frozen(nodes(own_cluster, "data")):
        assert server.fetch(row(2)) == [0]
        with frozen(nodes(own_cluster, "meta")):
            assert server.fetch(row(2)) == [0]
            assert not server.store(row(1, model_name="llama"))
            assert server.fetch(row(1, model_name="llama")) == [1]
            assert server.status("errors")
            assert server.manager.report_status()["is_healthy"]
    # The cluster may have declared the data nodes dead and dropped their values.
    writer = start(own_cluster)
    eventually(lambda: writer.manager.clear(force=True) or writer.store(row(2, model_name="gemma")))
    eventually(lambda: server.fetch(row(2, model_name="gemma")) == [2])


class Zlib(Serializer, Deserializer):
    """A serde whose output is shorter than its estimate, in a buffer that was used before."""

    def estimate_serialized_size(self, layout_desc: MemoryLayoutDesc) -> int:
        return 3 * layout_desc.shapes[0].numel()

    def serialize(self, src: MemoryObj, dst: MemoryObj, key: ObjectKey) -> int:
        packed, buffer = zlib.compress(src.byte_array, 1), dst.byte_array.cast("B")
        buffer[-15:] = b"another request"
        buffer[: len(packed)] = packed
        return len(packed)

    def deserialize(self, src: MemoryObj, dst: MemoryObj, key: ObjectKey) -> None:
        dst.byte_array.cast("B")[:] = zlib.decompress(src.byte_array)


register_serde_factory("zlib", lambda _: AsyncSerdeProcessor(Zlib(), Zlib()))


@pytest.mark.parametrize("kind", ["fp8", "aesgcm", "zlib"])
def test_serialized_chunks_load_only_through_their_serde(
    start: Start, namespace: Namespace, tmp_path: Path, kind: str
) -> None:
    (tmp_path / "key").write_bytes(payload("key", 32))
    serde = {"type": kind, "master_key_path": str(tmp_path / "key")}
    writer = start(serde=serde)
    assert writer.fetch(row(3)) == [0]
    assert writer.store(row(3))
    assert start(serde=serde).fetch(row(3)) == [3]
    assert start().fetch(row(3)) == [0]
    assert not any(b"another request" in bytes(value) for value in namespace.get_many(list(namespace.list())))


def test_each_serde_has_its_own_chunks_unless_it_differs_only_in_workers_or_paths(start: Start, tmp_path: Path) -> None:
    def aesgcm(name: str, seed: str, **more: object) -> dict[str, object]:
        (tmp_path / name).write_bytes(payload(seed, 32))
        return {"type": "aesgcm", "master_key_path": str(tmp_path / name), **more}

    # Both FP8 formats have the same size, so one would load as the other.
    for serde in (
        {"type": "fp8"},
        {"type": "fp8", "fp8_dtype": "float8_e5m2"},
        None,
        aesgcm("a", "1"),
        aesgcm("b", "2"),
    ):
        server = start(serde=serde)
        assert server.fetch(row(1)) == [0]
        assert server.store(row(1))
        server.manager.clear(force=True)
        assert server.fetch(row(1)) == [1]
    assert start(serde=aesgcm("c", "2", max_workers=2)).fetch(row(1)) == [1]


def test_a_serialized_chunk_of_unknown_layout_is_not_stored(start: Start, namespace: Namespace) -> None:
    assert not start(serde={"type": "fp8"}).store(row(1))
    assert not list(namespace.list())


def test_chunks_load_into_memory_that_the_lazy_allocator_added(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    assert start().store(row(3, QWEN))
    # LMCache turns the lazy allocator off without a GPU. It tolerates that pinning then fails.
    monkeypatch.setattr(type(current_device_spec), "is_pin_supported", True)
    reader = start(l1_mib=70)
    # The allocator rounds up, so the chunks lie inside, across and beyond the end of the registered 70 MiB.
    eventually(lambda: reader.manager.get_l1_usage()[1] == 128 * MIB)
    assert reader.manager.reserve_write(row(1, model_name="filler").keys, layout(66, MIB // 2))
    assert reader.fetch(row(3, QWEN)) == [3]


def test_abandoned_lookups_leave_bounded_state(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quarry_store._kv.lmcache.tasks._RESULTS_MAX", 4)
    monkeypatch.setattr("quarry_store._kv.lmcache.keys._LAYOUTS_MAX", 4)
    adapter = start().adapter
    for model in range(10):
        task = adapter.submit_lookup_and_lock_task(row(1, model_name=str(model)).keys, {0: SMALL})
        eventually(lambda task=task: adapter.query_lookup_and_lock_result(-1) or task in adapter._lookups._results)
    assert len(adapter._lookups._results) == len(adapter._keys._layouts) == 4


def test_a_wrong_setting_or_an_l1_without_host_memory_is_refused(start: Start, cluster: LocalCluster) -> None:
    with pytest.raises(ConfigurationError, match="bugdet"):
        start(bugdet=1)
    with pytest.raises(ConfigurationError, match="GDS"):
        QuarryL2Adapter({"cluster": str(cluster.file)})


def broken(*arguments: object, **options: object) -> None:
    raise RuntimeError("a bug in the adapter")


@pytest.mark.parametrize("call", ["lookup", "load", "unlock"])
def test_an_exception_during_a_request_ends_it(start: Start, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    assert start().store(row(2))
    server = start()
    with monkeypatch.context() as patch:
        patch.setattr(BlockClient, call, broken)
        assert server.collect(server.submit(row(2))) == [2 if call == "unlock" else 0]
    assert server.collect(server.submit(row(2))) == [2]


def test_an_exception_during_a_store_fails_its_task(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    server = start()
    with monkeypatch.context() as patch:
        patch.setattr(BlockClient, "store", broken)
        assert not server.store(row(1))
    assert server.store(row(1, model_name="llama"))


def test_a_result_that_could_not_be_collected_is_collected_later(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    server = start()
    monkeypatch.setattr(Queue, "drain", lambda _: monkeypatch.undo() or broken())
    assert server.store(row(1))


def test_the_release_is_checked_at_the_start(cluster: LocalCluster, namespace: Namespace) -> None:
    script = """
        import abc, ctypes, logging, sys
        import lmcache
        from lmcache.v1.distributed.internal_api import L1MemoryDesc
        from lmcache.v1.distributed.l2_adapters import create_l2_adapter
        from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
        from lmcache.v1.distributed.l2_adapters.plugin_l2_adapter import PluginL2AdapterConfig
        from lmcache.v1.distributed.storage_controllers.prefetch_controller import PrefetchController
        from lmcache.v1.memory_management import MemoryObj
        from quarry_store.errors import ConfigurationError

        logging.getLogger("quarry_store").addHandler(logging.StreamHandler(sys.stdout))
        settings = {"cluster": sys.argv[1], "namespace": sys.argv[2], "salt": "1"}
        l1 = ctypes.create_string_buffer(4096)

        def start(version):
            lmcache.__version__ = version
            for module in ("quarry_store.lmcache", "quarry_store._kv.lmcache.compat"):
                sys.modules.pop(module, None)
            config = PluginL2AdapterConfig("quarry_store.lmcache", "QuarryL2Adapter", settings)
            try:
                create_l2_adapter(config, L1MemoryDesc(ctypes.addressof(l1), 4096, 1)).close()
                print("started", version)
            except ConfigurationError as error:
                print(error)

        start("0.5.5")
        start("0.5.8")
        L2AdapterInterface.flush = abc.abstractmethod(lambda self: None)
        abc.update_abstractmethods(L2AdapterInterface)
        start("0.6.0")
        del MemoryObj.get_shapes, PrefetchController._lock_l1_keys
        start("0.7.0")
    """
    output = run_python(script, cluster.file, namespace.name)
    assert "does not support LMCache 0.5.5: install LMCache 0.5.6 to 0.5.7. Older releases" in output
    assert "but not with 0.5.8" in output
    assert "started 0.5.8" in output
    assert re.search("does not support LMCache 0.6.0.*flush", output)
    assert re.search("does not support LMCache 0.7.0.*get_shapes.*_lock_l1_keys", output)


def test_the_check_sees_the_attributes_that_a_constructor_sets() -> None:
    with pytest.raises(AttributeError, match=r"it lacks StorageManager\._renamed$"):
        check_members({f"{storage_manager.__name__}:StorageManager": ("_prefetch_controller", "_renamed", "close")})


def test_the_check_has_every_private_member_that_the_source_uses() -> None:
    package = Path(quarry_store.__file__).parent
    used = set()
    for file in [*package.glob("lmcache*.py"), *package.glob("_kv/lmcache/*.py")]:
        tree = list(ast.walk(ast.parse(file.read_text())))
        attributes = [it for it in tree if isinstance(it, ast.Attribute)]
        own = {it.attr for it in attributes if isinstance(it.ctx, ast.Store)}
        own |= {it.name for it in tree if isinstance(it, ast.FunctionDef)}
        used |= {it.attr for it in attributes if ast.unparse(it.value) != "self" or it.attr not in own}
        imports = [it for it in tree if isinstance(it, ast.ImportFrom) and not it.level]
        used |= {name.name for it in imports for name in it.names}
        if file.name != "members.py":
            used |= {it.value for it in tree if isinstance(it, ast.Constant) and isinstance(it.value, str)}

    checked = {name for names in (ADAPTER_MEMBERS | CONNECTOR_MEMBERS).values() for name in names}
    private = re.compile(r"_[a-z]\w*").fullmatch
    assert set(filter(private, used)) == set(filter(private, checked))


def test_jobs_are_exported(start: Start, namespace: Namespace) -> None:
    assert start().store(row(1))
    assert start().fetch(row(1)) == [1]
    labels = {"namespace": namespace.name, "kind": "load"}
    assert REGISTRY.get_sample_value("quarry_blocks_succeeded_total", labels) == 1


@pytest.mark.skipif(IS_0_5_6, reason="LMCache 0.5.6 does not report hits in L1 to its adapters")
def test_a_touch_in_lmcache_reaches_the_cluster(start: Start) -> None:
    server, chunks = start(), row(1)
    assert server.store(chunks)

    def lookups() -> int:
        return server.adapter._client.stats().connection.calls.get("LookupShards", 0)

    before = lookups()
    server.manager.touch_cached_keys(chunks.keys)
    eventually(lambda: lookups() > before)
