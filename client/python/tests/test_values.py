"""The blocking API on a healthy cluster."""

import asyncio
import pickle
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import quarry_store as qs
from limited import fresh_name
from quarry_store import Client, LocalCluster, Namespace
from support import MIB, eventually, payload


@pytest.mark.parametrize("size", [0, 1, 4096, 256 << 10, 5 * MIB + 1])
def test_a_value_is_returned_with_its_version(namespace: Namespace, size: int) -> None:
    data = payload(size, size)
    version = namespace.put("key", data)
    value, stat = namespace.get("key"), namespace.stat("key")
    assert (bytes(value), len(value), value.version) == (data, size, version)
    assert value == data == pickle.loads(pickle.dumps(value))
    assert value != data + b"!"
    assert (stat.size, stat.version, stat.state, len(stat.resident), stat.journaled) == (
        size,
        version,
        "present",
        2,
        [],
    )
    buffer = bytearray(size)
    assert (namespace.get_into("key", buffer), buffer) == (size, data)


def test_a_missing_key_is_not_an_error(namespace: Namespace) -> None:
    assert [namespace.get("no"), namespace.stat("no"), namespace.get_into("no", bytearray(1))] == [None] * 3
    assert [namespace.exists("no"), namespace.delete("no")] == [False] * 2
    assert namespace.get_many([]) == namespace.put_many({}) == namespace.delete_many([]) == []


def test_a_put_creates_once_unless_it_replaces_or_compares(namespace: Namespace) -> None:
    first = namespace.put("key", b"1")
    with pytest.raises(qs.AlreadyExistsError) as refused:
        namespace.put("key", b"2")
    assert (refused.value.key, refused.value.retryable) == ("key", False)
    second = namespace.put("key", b"3", replace=True)
    with pytest.raises(qs.ConflictError):
        namespace.put("key", b"4", if_version=first)
    third = namespace.put("key", b"5", if_version=second)
    with pytest.raises(qs.ConflictError):
        namespace.delete("key", if_version=second)
    assert namespace.get("key") == b"5"
    assert namespace.delete("key", if_version=third)


def test_a_fresh_get_sees_the_write_of_another_client(cluster: LocalCluster, namespace: Namespace) -> None:
    namespace.put("key", b"old")
    assert namespace.get("key") == b"old"
    with cluster.connect() as other:
        other.namespace(namespace.name).put("key", b"new", replace=True)
    assert namespace.get("key", fresh=True) == b"new"


def test_a_durable_get_is_fresh_unless_it_asks_for_the_cache(
    cluster: LocalCluster, client: Client, namespace: Namespace
) -> None:
    writer = client.create_namespace(fresh_name(), durable=True)
    with cluster.connect() as other:
        reader, buffer = other.namespace(writer.name), bytearray(3)
        writer.put("key", b"old")
        assert reader.get("key") == b"old"
        writer.put("key", b"new", replace=True)
        assert (reader.get_into("key", buffer), buffer) == (3, b"new")

        def asks_no_meta_node() -> bool:
            before = other.stats().calls["Resolve"]
            return reader.get("key", fresh=False) == b"new" and other.stats().calls["Resolve"] == before

        eventually(asks_no_meta_node)
        writer.delete("key")
        assert reader.get("key") is None


def test_items_of_a_batch_fail_independently_and_errors_can_be_pickled(namespace: Namespace) -> None:
    namespace.put("b", b"old")
    with pytest.raises(qs.BatchError, match=r"key 'b'.*1 of 3") as failed:
        namespace.put_many({"a": b"1", "b": b"2", "c": b"3"})
    error = pickle.loads(pickle.dumps(failed.value))
    assert [type(result) for result in error.results] == [str, qs.AlreadyExistsError, str]
    assert [item.key for item in error.errors] == ["b"]
    assert namespace.get_many(iter("abcd")) == [b"1", b"old", b"3", None]
    assert namespace.delete_many(["a", "d"]) == [True, False]
    assert [stat and stat.size for stat in namespace.stat_many(["a", "b"])] == [None, 3]


def test_every_listed_key_can_be_read_whatever_its_bytes(namespace: Namespace) -> None:
    keys = sorted([b"\0", b"\xff\xfe", b"a\r\nb", "\ufeff\u00e9\U0001f600".encode(), b"{tag}", b"k" * 512])
    namespace.put_many((key, key) for key in keys)
    assert namespace.get_many(namespace.list()) == keys


def test_a_list_continues_across_pages(namespace: Namespace) -> None:
    keys = [f"in/{number:05}" for number in range(4200)]
    namespace.put_many(dict.fromkeys([*keys, "out"], b""))
    assert list(namespace.list("in/")) == keys


@pytest.mark.parametrize(
    ("arguments", "error", "cause"),
    [
        ({"key": ""}, qs.InvalidArgumentError, "512"),
        ({"key": "k" * 513}, qs.InvalidArgumentError, "512"),
        ({"key": 7}, TypeError, "str or bytes"),
        ({"data": "text"}, TypeError, "not str"),
        ({"data": bytes(64 * MIB)}, qs.InvalidArgumentError, "split it"),
        ({"timeout": -1}, qs.InvalidArgumentError, "timeout"),
        ({"timeout": float("nan")}, qs.InvalidArgumentError, "timeout"),
        ({"timeout": float("inf")}, qs.InvalidArgumentError, "timeout"),
        ({"if_version": "7"}, qs.InvalidArgumentError, "not a version"),
        ({"copies": -1}, qs.InvalidArgumentError, "copies"),
        ({"ttl": 60}, qs.InvalidArgumentError, "durable"),
    ],
)
def test_a_bad_argument_is_named(
    namespace: Namespace, arguments: dict[str, Any], error: type[Exception], cause: str
) -> None:
    with pytest.raises(error, match=cause):
        namespace.put(**{"key": "key", "data": b"", **arguments})


def test_one_key_is_not_taken_for_a_list_of_keys(namespace: Namespace) -> None:
    with pytest.raises(TypeError, match="single key"):
        namespace.delete_many("abc")


def test_exist_ok_opens_only_a_namespace_of_the_same_class(client: Client, namespace: Namespace) -> None:
    assert namespace.name in client.namespaces()
    assert not client.create_namespace(namespace.name, exist_ok=True).durable
    for options in ({}, {"durable": True, "exist_ok": True}):
        with pytest.raises(qs.AlreadyExistsError):
            client.create_namespace(namespace.name, **options)


def test_exist_ok_refuses_each_given_setting_that_differs(client: Client, namespace: Namespace) -> None:
    values = {"copies": (2, 1), "min_copies": (1, 2), "quota_bytes": (1 << 30, 1 << 31)}
    objects = values | {
        "origin": (f"folder://{namespace.name}/a", None),
        "upload": ("manual", "auto"),
        "ttl": (60.1, None),
        "upload_rate": (1 << 30, None),
        "upload_parts": (3, 4),
        "revalidate_after": (0, 5),
        "overwrite": (True, False),
    }
    for create, settings in ((client.create_namespace, values), (client.create_objects, objects)):
        name, own = f"{namespace.name}-{len(settings)}", {setting: it for setting, (it, _) in settings.items()}
        for given in (own, own, {}):
            assert create(name, exist_ok=True, **given).name == name
        for setting, (_, other) in settings.items():
            with pytest.raises(qs.AlreadyExistsError, match=f"exists, but {setting} is [^,]*: leave"):
                create(name, exist_ok=True, **{setting: other})
    with pytest.raises(qs.NamespaceNotFoundError):
        client.namespace("missing")


def test_a_cluster_is_named_by_url_file_or_environment(
    cluster: LocalCluster, namespace: Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(qs.ConfigurationError, match="QUARRY_CLUSTER"):
        qs.connect()
    with pytest.raises(qs.ConfigurationError, match="missing"):
        qs.connect(tmp_path / "missing")
    text = cluster.file.read_text()
    file = tomllib.loads(text)
    url = f"quarry://{','.join(file['metas'])}?uuid={file['uuid']}&root={file['root']}\n"
    windows = tmp_path / "cluster.toml"
    windows.write_text(text, encoding="utf-8-sig", newline="\r\n")
    monkeypatch.setenv("QUARRY_CLUSTER", str(cluster.file))
    for location in (url, windows, None):
        with qs.connect(location, credentials=cluster.file.parent / file["credentials"]) as client:
            assert namespace.name in client.namespaces()


def test_values_outlive_their_client(client: Client, namespace: Namespace) -> None:
    namespace.put("key", payload(1, MIB))
    view = memoryview(namespace.get("key"))
    client.close()
    with pytest.raises(qs.ClosedError):
        namespace.get("key")
    assert view.tobytes() == payload(1, MIB)


def test_threads_share_a_namespace(namespace: Namespace) -> None:
    def round_trip(number: int) -> bool:
        namespace.put(str(number), payload(number, 300_000))
        return namespace.get(str(number)) == payload(number, 300_000)

    with ThreadPoolExecutor(16) as threads:
        assert all(threads.map(round_trip, range(100)))


def test_durable_puts_take_copies_hold_and_bulk(client: Client) -> None:
    saved = client.create_namespace(fresh_name(), durable=True)
    saved.put("cold", b"1", copies=1, ttl=timedelta(days=1), bulk=True)
    stat = saved.stat("cold")
    assert (len(stat.journaled), stat.resident) == (1, [])
    assert 86_000 < stat.ttl <= 86_400
    assert saved.get("cold") == b"1"
    saved.put_many({"brief": b"2"}, ttl=0.2)
    eventually(lambda: not saved.exists("brief"))


def test_a_pin_renews_itself_and_keeps_replaced_and_deleted_values(namespace: Namespace) -> None:
    namespace.put_many({"a": b"1", "b": b"22"})
    with namespace.pin(["a", "b", "c"], ttl=3) as pin:
        namespace.put("a", b"new", replace=True)
        namespace.delete("b")
        end = time.monotonic() + 4
        eventually(lambda: pin.get("a") == b"1" and time.monotonic() > end)
        assert pin.get_many(["b", "c"]) == [b"22", None]
        buffer = bytearray(pin.size("b"))
        assert (pin.get_into("b", buffer), buffer, "c" in pin) == (2, b"22", False)
    with pytest.raises(qs.ClosedError):
        pin.get("a")


def test_the_ttl_of_a_pin_may_be_a_timedelta(namespace: Namespace) -> None:
    namespace.put("key", b"1")
    with namespace.pin("key", ttl=timedelta(minutes=10)) as pin:
        assert pin.get("key") == b"1"
    with pytest.raises(qs.InvalidArgumentError):
        namespace.pin("key", ttl=timedelta(minutes=11))


def test_collected_pins_do_not_count_against_the_limit_of_128(namespace: Namespace) -> None:
    namespace.put("key", b"1")
    for _ in range(200):
        assert namespace.pin("key", ttl=600).get("key") == b"1"


def test_a_pin_beyond_the_limit_asks_for_a_release_and_not_a_retry(own_cluster: LocalCluster) -> None:
    async def exceed() -> None:
        async with await qs.connect_async(own_cluster.file, timeout=60) as client:
            space, pins = await client.namespace("kv"), []
            await space.put("key", b"1")
            while len(pins) < 16384:
                pins += await asyncio.gather(*(space.pin("key", ttl=600) for _ in range(256)))
            with pytest.raises(qs.NoSpaceError, match=r"one client in a shard .* 16384: release some$") as refused:
                await space.pin("key")
            assert not refused.value.retryable

    asyncio.run(exceed())


def test_the_host_comes_from_the_option_or_else_the_environment(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUARRY_ZONE", "")
    monkeypatch.setenv("QUARRY_HOST", "h" * 65)
    qs.connect(cluster.file, host="h1").close()
    for unstated in (None, " "):
        with pytest.raises(qs.ConfigurationError, match="QUARRY_HOST must be a label of at most 64 bytes"):
            qs.connect(cluster.file, host=unstated)
