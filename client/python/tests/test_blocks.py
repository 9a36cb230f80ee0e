"""The batch client of the engine adapters, and its promises."""

import select
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from textwrap import dedent

import pytest

import quarry_store as qs
from limited import fresh_name
from quarry_store import Client, LocalCluster, Namespace
from quarry_store.blocks import BlockClient, Job, Outcome, Queue
from support import MIB, damage, eventually, frozen, nodes, payload, resident_bytes

SKIPPED = "skipped until the cluster responds"
# A block of 23 bytes, the length of a manifest, is the only small one that is stored in parts.
TWO_PARTS = [b"eleven keys", b"their values"]


@pytest.fixture
def blocks(cluster: LocalCluster, namespace: Namespace) -> Iterator[BlockClient]:
    with BlockClient(cluster.file, namespace.name, budget=60) as blocks:
        yield blocks


def hits(count: int) -> Outcome:
    return Outcome([True] * count, None)


def store(blocks: BlockClient, sizes: dict[str, int]) -> None:
    data = [payload(key, size) for key, size in sizes.items()]
    eventually(lambda: all(blocks.store(sizes, data).wait().ok))


def load(blocks: BlockClient, sizes: dict[str, int]) -> Outcome:
    """Loads blocks, and checks the bytes of those that are reported as loaded."""
    buffers = [bytearray(size) for size in sizes.values()]
    outcome = blocks.load(sizes, buffers).wait()
    assert all(it == payload(key, len(it)) for key, it, ok in zip(sizes, buffers, outcome.ok, strict=True) if ok)
    return outcome


def concurrently(jobs: list[Job]) -> list[Outcome]:
    queue, done = Queue[int](), {}
    for number, job in enumerate(jobs):
        queue.submit(job, number)
    while len(done) < len(jobs):
        assert queue.wait(120)
        done.update(queue.drain())
    return [done[number] for number in range(len(jobs))]


def test_blocks_and_keys_may_exceed_the_limits_of_values(blocks: BlockClient) -> None:
    sizes = {"": 1, "as long as a manifest": 23, "k" * 5000: 2 * MIB, "split": 2 * MIB + 1, "huge": 80 * MIB}
    store(blocks, sizes)
    assert blocks.lookup([*sizes, "missing"]).wait() == Outcome([True] * 5 + [False], None)
    assert load(blocks, sizes) == hits(5)


def test_the_stored_layout_never_changes(blocks: BlockClient, namespace: Namespace) -> None:
    head = "kv1/e3b0c44298fcba7816bf8f01cfea414140de5dae2223"
    assert blocks.store(["abc"], [TWO_PARTS]).wait() == hits(1)
    manifest = bytes(namespace.get(head))
    assert (manifest[:6].hex(), manifest[16:]) == ("e3b0c44298fc", b"\2\0\0\0KVM")
    assert namespace.get_many(f"kv1/{manifest[:16].hex()}/{part}" for part in (0, 1)) == TWO_PARTS


def test_the_event_fd_signals_a_finished_job(blocks: BlockClient) -> None:
    queue = Queue[str]()
    assert not queue.wait(0)
    queue.submit(blocks.store(["key"], [b"1"]), "tag")
    assert select.select([queue], [], [], 60)[0]
    assert (queue.drain(), queue.drain()) == ([("tag", hits(1))], [])


def test_a_block_that_lost_a_part_is_a_miss_and_can_be_stored_again(blocks: BlockClient, namespace: Namespace) -> None:
    sizes = {"key": 5 * MIB}
    store(blocks, sizes)
    store(blocks, sizes)
    (part,) = (key for key in namespace.list() if key.endswith("/1"))
    namespace.delete(part)
    assert blocks.lookup(sizes).wait() == Outcome([False], None)
    store(blocks, sizes)
    assert load(blocks, sizes) == hits(1)


@pytest.mark.parametrize("is_damaged", [False, True], ids=["new", "lost a part"])
def test_engines_that_lose_a_race_free_their_parts(
    cluster: LocalCluster, namespace: Namespace, is_damaged: bool
) -> None:
    keys, block = [str(number) for number in range(16)], TWO_PARTS
    with ExitStack() as cleanup:
        engines = [cleanup.enter_context(BlockClient(cluster.file, namespace.name, budget=60)) for _ in range(4)]
        if is_damaged:
            assert engines[0].store(keys, [block] * 16).wait() == hits(16)
            namespace.delete_many([key for key in namespace.list() if key.endswith("/1")])
        assert concurrently([engine.store(keys, [block] * 16) for engine in engines]) == [hits(16)] * 4
        assert engines[0].lookup(keys).wait() == hits(16)
    assert len(list(namespace.list())) == 16 * 3


def test_a_block_that_does_not_fit_leaves_no_parts(cluster: LocalCluster, client: qs.Client) -> None:
    space = client.create_namespace(fresh_name(), copies=1, quota_bytes=MIB)
    with BlockClient(cluster.file, space.name, budget=60) as blocks:
        assert blocks.store(["key"], [[b"fits", bytes(4 * MIB)]]).wait().ok == [False]
    assert not list(space.list())


@pytest.mark.parametrize(("memory", "quota_bytes"), [("64MiB", None), ("256MiB", 48 * MIB)], ids=["memory", "quota"])
def test_a_full_cache_is_no_outage(memory: str, quota_bytes: int | None) -> None:
    with qs.up(data_nodes=1, memory=memory) as cluster, cluster.connect(timeout=60) as client:
        space = client.create_namespace("kv", copies=1, quota_bytes=quota_bytes)
        with BlockClient(cluster.file, budget=3) as blocks:
            store(blocks, {"first": MIB})
            errors, keys = [], []

            def stores_more() -> bool:
                keys[:] = (uuid.uuid4().hex for _ in range(8))
                if error := blocks.store(keys, [bytes(MIB)] * 8).wait().error:
                    errors.append(error)
                return not error

            for _ in range(2):
                # Pinned blocks fill the cache. Their memory returns after the quarantine, in the middle of a store.
                with ExitStack() as pins:
                    while stores_more():
                        pins.enter_context(space.pin(space.list()))
                space.delete_many(space.list())
                eventually(stores_more)
    assert {type(error) for error in errors} == {qs.NoSpaceError}, errors


def test_clearing_a_group_leaves_other_blocks(blocks: BlockClient, namespace: Namespace) -> None:
    # The keys exceed one page of a listing.
    keys = [str(number) for number in range(1100)]
    assert blocks.store(keys, [b"1"] * 1100, group="a").wait() == hits(1100)
    assert blocks.store(["b"], [b"2"], group="b").wait() == blocks.store(["none"], [b"3"]).wait() == hits(1)
    blocks.clear("a")
    assert not any(blocks.lookup(keys, group="a").wait().ok)
    assert blocks.lookup(["b"], group="b").wait() == blocks.lookup(["none"]).wait() == hits(1)
    assert blocks.store(keys, [b"4"] * 1100, group="a").wait() == blocks.lookup(keys, group="a").wait() == hits(1100)


def test_a_failed_clear_raises_an_error(own_cluster: LocalCluster) -> None:
    with BlockClient(own_cluster.file, timeout=2) as blocks, frozen(nodes(own_cluster)), pytest.raises(qs.QuarryError):
        blocks.clear("a")


def test_wrong_settings_are_refused_at_the_start(cluster: LocalCluster, namespace: Namespace) -> None:
    config = {"cluster": cluster.file, "namespace": namespace.name, "budget": "0.5", "provider": None}
    BlockClient.from_config(config).close()
    BlockClient.from_config(config | {"congestion_control": "reno", "host": " h1 ", "zone": 2}).close()
    for wrong, cause in [
        ({"budget": "1s"}, "budget"),
        ({"lease_hits": "maybe"}, "true or false"),
        ({"budgit": 1}, "budgit"),
        ({"namespace": "nope"}, "nope"),
        ({"zone": "z" * 65}, "zone must be a label of at most 64 bytes"),
        ({"placement": "near"}, "placement must be spread or host"),
        ({"placement": "host"}, "host must be set"),
        ({"congestion_control": ""}, "use one of: reno"),
    ]:
        with pytest.raises(qs.QuarryError, match=cause):
            BlockClient.from_config(config | wrong)


@pytest.mark.parametrize(("setting", "calls"), [(None, 1), ("True", 1), (False, 2), ("false", 2)])
def test_an_adapter_leases_its_hits_unless_its_settings_say_otherwise(
    cluster: LocalCluster, namespace: Namespace, setting: object, calls: int
) -> None:
    config = {"cluster": cluster.file, "namespace": namespace.name, "budget": 30, "lease_hits": setting}
    with BlockClient.from_config(config, lease_hits=True) as blocks:
        assert blocks.store(["key"], [TWO_PARTS]).wait().ok == [True]

        def calls_of_a_hit() -> int:
            before = blocks.stats().connection.calls["LookupShards"]
            assert blocks.lookup(["key"]).wait().ok == [True]
            blocks.unlock(["key"])
            return blocks.stats().connection.calls["LookupShards"] - before

        # A stall adds calls.
        assert min(calls_of_a_hit() for _ in range(5)) == calls


def test_a_store_in_trouble_never_stops_or_slows_a_request(
    own_cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    sizes = {"key": 4096}
    # Without the budget, a job would wait for this timeout.
    with BlockClient(own_cluster.file, timeout=3600) as blocks:
        store(blocks, sizes)
        with frozen(nodes(own_cluster)):
            assert blocks.lookup(sizes).wait().ok == [False]
            for _ in range(100):
                for outcome in (blocks.lookup(sizes).wait(), load(blocks, sizes), blocks.store(["new"], [b"1"]).wait()):
                    assert outcome.ok == [False]
                    assert SKIPPED in str(outcome.error)
        eventually(lambda: caplog.records)
        assert len(caplog.records) < 5
        assert "available again" not in caplog.text
        eventually(lambda: blocks.outage is None and load(blocks, sizes) == hits(1))
        store(blocks, {"new": 1})
        eventually(lambda: caplog.text.count("Quarry is available again") == 1)


def test_an_engine_starts_while_the_cluster_is_down(own_cluster: LocalCluster) -> None:
    with frozen(nodes(own_cluster)):
        blocks = BlockClient(own_cluster.file, timeout=1)
        assert blocks.outage
        assert blocks.store(["key"], [b"1"]).wait().ok == [False]
    with blocks:
        store(blocks, {"key": 1})


def test_a_stalled_node_costs_no_block_that_has_another_copy(own_cluster: LocalCluster) -> None:
    sizes = {str(number): int(1000 * 1.3**number) for number in range(24)}
    with BlockClient(own_cluster.file, budget=6) as blocks:
        store(blocks, sizes)
        assert blocks.lookup(sizes).wait() == hits(24)
        with frozen(nodes(own_cluster, "data")[:1]):
            assert [load(blocks, sizes) for _ in range(3)] == [hits(24)] * 3


def test_with_one_copy_a_stalled_node_costs_only_its_own_blocks(own_cluster: LocalCluster) -> None:
    # Each size has its own slab, so both nodes hold blocks. The last ones have a manifest and two parts.
    sizes = {str(number): int(1000 * 1.3**number) for number in range(32)}
    with BlockClient(own_cluster.file, "single", budget=6) as blocks:
        store(blocks, sizes)
        assert blocks.lookup(sizes).wait() == hits(32)
        with frozen(nodes(own_cluster, "data")[:1]):
            alive = load(blocks, sizes).ok
            assert set(alive) == {True, False}
            assert load(blocks, sizes).ok == alive
            blocks.unlock(sizes)
            found = blocks.lookup(sizes).wait()
            # A block whose parts are alive may have lost its manifest.
            assert (found.ok[:30], found.error, blocks.outage) == (alive[:30], None, None)
            blocks.unlock(sizes)
            assert blocks.store(sizes, [payload(key, size) for key, size in sizes.items()]).wait() == hits(32)
            assert load(blocks, sizes) == hits(32)


def test_a_hit_is_a_hit_despite_eviction_deletes_and_stalled_meta_nodes(own_cluster: LocalCluster) -> None:
    sizes = {"small": 4096, "split": 5 * MIB}
    with BlockClient(own_cluster.file, budget=30) as blocks, own_cluster.connect() as client:
        store(blocks, sizes | {"unlocked": 16 * MIB})
        assert blocks.lookup(sizes).wait() == hits(2)
        space = client.namespace("kv")
        keys = list(space.list())
        eventually(
            lambda: space.put(str(time.monotonic_ns()), bytes(7 * MIB), timeout=60) and None in space.stat_many(keys)
        )
        space.delete_many(keys)
        with frozen(nodes(own_cluster, "meta")):
            assert load(blocks, sizes) == hits(2)
        blocks.unlock(sizes)
        assert load(blocks, sizes).ok == [False, False]


def test_a_block_stays_locked_until_every_lookup_has_unlocked_it(blocks: BlockClient) -> None:
    store(blocks, {"key": 1})
    assert concurrently([blocks.lookup(["key"]) for _ in range(2)]) == [hits(1)] * 2
    for locked in (1, 0, 0):
        blocks.unlock(["key"])
        assert blocks.locked == locked


def lookup_calls(blocks: BlockClient) -> int:
    return blocks.stats().connection.calls.get("LookupShards", 0)


def test_a_repeated_key_is_looked_up_once_and_locked_each_time(blocks: BlockClient) -> None:
    store(blocks, {"key": 8})
    buffers = [bytearray(8) for _ in range(3)]
    assert blocks.load(["key", "missing", "key"], buffers).wait().ok == [True, False, True]
    assert buffers[0] == buffers[2] == payload("key", 8)

    before = lookup_calls(blocks)
    assert blocks.lookup(["key", "missing"] * 20_000).wait() == Outcome([True, False] * 20_000, None)
    # All keys would need ten calls. A stall may add some.
    assert lookup_calls(blocks) - before < 5
    blocks.unlock(["key"] * 19_999)
    assert blocks.locked == 1
    blocks.unlock(["key"])
    assert blocks.locked == 0


@pytest.mark.parametrize("lease_hits", [False, True])
def test_blocks_keep_their_places_when_their_parts_exceed_a_piece(
    cluster: LocalCluster, namespace: Namespace, lease_hits: bool
) -> None:
    data = {str(number): [bytes([number % 251])] * 23 for number in range(500) if number % 7}
    keys = [str(number) for number in range(500)]
    expected = Outcome([key in data for key in keys], None)
    with BlockClient(cluster.file, namespace.name, budget=60, lease_hits=lease_hits) as blocks:
        assert blocks.store(data, data.values()).wait() == hits(len(data))
        assert blocks.lookup(keys).wait() == expected
        blocks.unlock(data)
        assert blocks.locked == 0

        buffers = {key: [bytearray(1) for _ in range(23)] for key in keys}
        assert blocks.load(keys, buffers.values()).wait() == expected
        assert {key: buffers[key] for key in data} == data


def test_an_outage_ends_all_pieces_and_waiting_lookups_at_the_first_timeout(own_cluster: LocalCluster) -> None:
    keys = [str(number) for number in range(5000)]
    with BlockClient(own_cluster.file, budget=2) as blocks, frozen(nodes(own_cluster, "meta")):
        outcomes = concurrently([blocks.lookup(keys) for _ in range(16)])
    # Two pieces run at once.
    assert sum(SKIPPED in str(outcome.error) for outcome in outcomes) >= 14


def test_a_client_without_cpu_time_blames_itself_and_keeps_its_breaker_closed(own_cluster: LocalCluster) -> None:
    script = """
        import sys, time
        from quarry_store.blocks import BlockClient, Queue

        blocks, queue = BlockClient(sys.argv[1]), Queue()
        input("connected\\n")
        queue.submit(blocks.lookup(["key"]), None)
        while not blocks.stats().connection.calls.get("LookupShards"):
            time.sleep(0.001)
        print("sent", flush=True)
        queue.wait(60)
        print(blocks.outage, queue.drain()[0][1].error, flush=True)
    """
    command = [sys.executable, "-P", "-c", dedent(script), own_cluster.file]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as engine:
        assert engine.stdout.readline() == "connected\n"
        # The reply must not arrive before the client stops.
        with frozen(nodes(own_cluster, "meta")):
            print(file=engine.stdin, flush=True)
            assert engine.stdout.readline() == "sent\n"
            with frozen([engine.pid]):
                time.sleep(1)
            assert engine.stdout.readline().startswith("None this process was busy or paused")


def test_altered_bytes_never_reach_an_engine(own_cluster: LocalCluster) -> None:
    sizes = {"intact": 4096, "one copy": MIB, "both copies": 4096, "both copies of a part": 5 * MIB}
    with BlockClient(own_cluster.file, budget=30) as blocks:
        store(blocks, sizes)
        assert blocks.lookup(sizes).wait() == hits(4)
        for key, copies in [("one copy", 1), ("both copies", 2), ("both copies of a part", 2)]:
            damage(nodes(own_cluster, "data")[:copies], payload(key, sizes[key])[-32:])
        outcome = load(blocks, sizes)
        assert outcome.ok == [True, True, False, False]
        assert isinstance(outcome.error, qs.IntegrityError)
        # The damaged blocks can be stored again, although they are still pinned.
        with BlockClient(own_cluster.file, budget=30) as other:
            eventually(lambda: store(other, sizes) or load(other, sizes) == hits(4), timeout=30)


def test_a_block_of_another_size_never_reaches_an_engine(blocks: BlockClient) -> None:
    store(blocks, {"key": 100})
    assert [load(blocks, {"key": size}).ok for size in (99, 100, 101)] == [[False], [True], [False]]


@pytest.mark.parametrize("size", [100, 100_000], ids=["whole", "in parts"])
def test_a_block_never_mixes_the_bytes_of_two_writers(blocks: BlockClient, size: int) -> None:
    jobs = [blocks.store(["key"], [[bytes([writer]) * size] * 50]) for writer in range(8)]
    assert concurrently(jobs) == [hits(1)] * 8
    parts = [bytearray(size) for _ in range(50)]
    assert blocks.load(["key"], [parts]).wait() == hits(1)
    assert len(set(b"".join(parts))) == 1


def test_complete_hits_are_never_shortened(blocks: BlockClient, namespace: Namespace) -> None:
    # The keys exceed one call's limit of 4,096, and the lookups exceed the limit of 128 pins.
    sizes = {str(number): 64 for number in range(5600)}
    store(blocks, sizes)
    keys = list(sizes)
    assert blocks.lookup(keys[:5000]).wait() == hits(5000)
    assert concurrently([blocks.lookup([key]) for key in keys[5000:]]) == [hits(1)] * 600
    namespace.delete_many(namespace.list())
    assert load(blocks, sizes) == hits(5600)


def test_memory_has_a_bound(own_cluster: LocalCluster) -> None:
    block = payload(1, 8 * MIB)
    with BlockClient(own_cluster.file, budget=5) as blocks:
        store(blocks, {"first": 8 * MIB})
        before = resident_bytes()
        with frozen(nodes(own_cluster, "data")):
            outcomes = concurrently([blocks.store([str(number)], [block]) for number in range(3000)])
        assert resident_bytes() - before < 256 * MIB
        assert any("jobs are unfinished" in str(outcome.error) for outcome in outcomes)


def test_a_lock_that_is_never_unlocked_expires(cluster: LocalCluster, namespace: Namespace) -> None:
    with BlockClient(cluster.file, namespace.name, budget=30, lock_ttl=0.5) as blocks:
        store(blocks, {"key": 1})
        assert blocks.lookup(["key"]).wait() == hits(1)
        eventually(lambda: blocks.locked == 0)


def test_an_engine_follows_its_namespace_through_a_delete_and_a_create(
    blocks: BlockClient, client: Client, namespace: Namespace
) -> None:
    store(blocks, {"old": 1000})
    assert blocks.lookup(["old"]).wait() == hits(1)
    client.delete_namespace(namespace.name)
    eventually(lambda: not any(blocks.lookup(["old"]).wait().ok))
    assert isinstance(blocks.outage, qs.NamespaceNotFoundError)

    client.create_namespace(namespace.name, durable=True)
    eventually(lambda: "durable" in str(blocks.outage))
    client.delete_namespace(namespace.name)
    client.create_namespace(namespace.name)
    eventually(lambda: blocks.outage is None)
    store(blocks, {"new": 1000})
    assert (load(blocks, {"new": 1000}), load(blocks, {"old": 1000}).ok) == (hits(1), [False])
