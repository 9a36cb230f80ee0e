"""Changing, clearing and deleting namespaces."""

import asyncio
import uuid
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

import quarry_store as qs
from limited import limited_writer
from quarry_store import Client, LocalCluster, Namespace
from support import MIB


def test_values_are_limited_cleared_and_deleted(client: Client, namespace: Namespace) -> None:
    name = namespace.name
    client.set_namespace(name, quota_bytes=MIB)
    with pytest.raises(qs.NoSpaceError):
        namespace.put("large", bytes(MIB))
    client.set_namespace(name, quota_bytes=None)
    namespace.put("large", bytes(MIB))
    with pytest.raises(qs.InvalidArgumentError, match="only the quota"):
        client.set_namespace(name, ttl=1)
    with pytest.raises(TypeError, match="copies"):
        client.set_namespace(name, copies=3)
    assert namespace.get("large") is not None
    assert (client.clear_namespace(name), namespace.get("large")) == (1, None)
    client.delete_namespace(name)
    assert name not in client.namespaces()
    client.create_namespace(name).put("key", b"new")
    with pytest.raises(qs.NamespaceNotFoundError, match="was deleted"):
        namespace.put("key", b"old")


def test_a_name_opens_what_another_client_has_made_of_it(cluster: LocalCluster, client: Client) -> None:
    values, objects = uuid.uuid4().hex, uuid.uuid4().hex
    old = client.create_namespace(values)
    old.put("key", b"old")
    assert not client.create_objects(objects).overwrite
    with cluster.connect(timeout=60) as admin:
        admin.delete_namespace(values)
        admin.create_namespace(values)
        client.namespace(values).put("key", b"new")
        admin.set_namespace(objects, overwrite=True)
        assert client.objects(objects).overwrite
    with pytest.raises(qs.NamespaceNotFoundError, match="was deleted"):
        old.put("other", b"old")


def test_objects_that_are_not_uploaded_are_dropped_only_on_request(cluster: LocalCluster) -> None:
    async def main() -> None:
        async with await qs.connect_async(cluster.file, timeout=60) as client:
            name = uuid.uuid4().hex
            objects = await client.create_objects(name)
            await client.set_namespace(name, upload="manual", ttl=timedelta(days=1))
            stat = await objects.put("key", b"data")
            assert (stat.state, stat.ttl is None) == ("manual", False)
            for call in (client.clear_namespace, client.delete_namespace):
                with pytest.raises(qs.ConflictError, match="not uploaded"):
                    await call(name)
            await client.delete_namespace(name, drop_unuploaded=True)
            with pytest.raises(qs.NamespaceNotFoundError, match="with `quarry namespace create`"):
                await client.objects(name)

    asyncio.run(main())


def test_a_name_that_is_used_again_gets_the_earlier_objects_only_by_naming_their_origin(client: Client) -> None:
    name = uuid.uuid4().hex
    earlier = client.create_objects(name)
    earlier.put("secret", b"data")
    earlier.persist("secret")
    assert client.create_objects(name, exist_ok=True).get("secret") == b"data"
    client.delete_namespace(name)
    for exist_ok in (False, True):
        with pytest.raises(qs.InvalidArgumentError, match=f"folder://{name} has objects"):
            client.create_objects(name, exist_ok=exist_ok)
    attached = client.create_objects(name, origin=f"folder://{name}")
    assert attached.get("secret") == b"data"


def test_limited_credentials_open_only_their_namespaces(
    cluster: LocalCluster, namespace: Namespace, tmp_path: Path
) -> None:
    pem = limited_writer(cluster, tmp_path / "limited.pem", namespace.name)
    with cluster.connect(credentials=pem, timeout=60) as limited:
        limited.namespace(namespace.name).put("key", b"value")
        with pytest.raises(qs.NamespaceForbiddenError, match=r"other.*quarry keys client --namespace") as refused:
            limited.objects("other")
    assert isinstance(refused.value, PermissionError)
    assert not refused.value.retryable
    assert namespace.get("key") is not None


def test_a_put_into_a_read_only_namespace_names_it(
    cluster: LocalCluster, client: Client, namespace: Namespace, tmp_path: Path
) -> None:
    models = client.create_objects(uuid.uuid4().hex)
    models.put("weights", b"theirs")
    pem = limited_writer(cluster, tmp_path / "engine.pem", f"{namespace.name}:reader", f"{models.name}:reader")
    with cluster.connect(credentials=pem, timeout=60) as engine:
        assert engine.objects(models.name).get("weights") == b"theirs"
        for handle in (engine.namespace(namespace.name), engine.objects(models.name)):
            with pytest.raises(qs.RefusedError, match=f'"{handle.name}", which .* may only read') as refused:
                handle.put("key", b"value")
            assert not refused.value.retryable


def test_the_ttl_of_a_put_replaces_that_of_its_namespace(client: Client) -> None:
    name = uuid.uuid4().hex
    objects = client.create_objects(name, upload="manual", ttl=100, min_copies=1)
    assert 0 < objects.put("default", b"").ttl <= 100
    client.set_namespace(name, ttl=timedelta(seconds=1000))
    assert 100 < client.objects(name).put("changed", b"").ttl <= 1000
    assert 1000 < objects.put_file("own", __file__, ttl=10_000).ttl <= 10_000


def test_invalid_options_are_refused_by_their_names(client: Client, namespace: Namespace) -> None:
    objects = client.create_objects(uuid.uuid4().hex)
    for call in (
        partial(namespace.put, "key", b""),
        partial(objects.put, "key", b""),
        partial(client.set_namespace, objects.name),
        partial(client.create_objects, uuid.uuid4().hex),
    ):
        for ttl in ("1h", [1]):
            with pytest.raises(TypeError, match="ttl must be a number of seconds"):
                call(ttl=ttl)
        for ttl in (-1, 0.0001, timedelta(days=31)):
            with pytest.raises(qs.InvalidArgumentError, match=r"\bttl "):
                call(ttl=ttl)

    for create in (client.create_namespace, client.create_objects):
        for invalid in (0, "1", 1.0):
            with pytest.raises(qs.InvalidArgumentError, match="min_copies must be 1 to 3"):
                create(uuid.uuid4().hex, min_copies=invalid)
        with pytest.raises(qs.InvalidArgumentError, match="min_copies must be 1 to 2"):
            create(uuid.uuid4().hex, copies=2, min_copies=3)


def test_stats_have_the_remaining_ttl(client: Client) -> None:
    for store in (client.create_namespace(uuid.uuid4().hex, durable=True), client.create_objects(uuid.uuid4().hex)):
        store.put("expiring", b"", ttl=100)
        store.put("lasting", b"")
        stat = store.stat("expiring")
        assert stat.ttl == pytest.approx(100, abs=30)
        assert store.stat("lasting").ttl is None
