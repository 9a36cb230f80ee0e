"""A marker whose upload is due keeps its parts beyond their TTLs (*A due marker keeps its parts*)."""

import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import quarry_store as qs
from quarry_store import Client, LocalCluster, Objects, ObjectStat, Run
from support import MIB, eventually, frozen, nodes, payload

TTL = 5


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A cluster with three shards."""
    folder = tmp_path_factory.mktemp("cluster")
    command = ["quarry", "up", "--output=json", "--stop-on-eof", "--region=256MiB", "--shards=3", f"--dir={folder}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline()
        process.communicate(timeout=60)
    with qs.up(folder) as cluster:
        yield cluster


@contextmanager
def outage(cluster: LocalCluster, objects: Objects) -> Iterator[None]:
    folder = cluster.origin_folder / objects.name
    away = folder.rename(folder.with_suffix(".away"))
    try:
        yield
    finally:
        away.rename(folder)


def put_parts(objects: Objects, step: int, upload: Any = "manual", size: int = 100) -> list[ObjectStat]:
    keys = [f"run/step-{step}/part-{number}" for number in range(6)]
    return [objects.put(key, payload(key, size), upload=upload) for key in keys]


def states(objects: Objects, prefix: str) -> set[str | None]:
    return {it.state for it in objects.scan(prefix, cluster_only=True)}


def assert_arrives(cluster: LocalCluster, objects: Objects, parts: list[ObjectStat]) -> None:
    eventually(lambda: not states(objects, "run/") & {"manual", "pending", "uploading"}, 120)
    assert states(objects, "run/") == {"uploaded"}
    for part in parts:
        assert (cluster.origin_folder / objects.name / part.key).read_bytes() == payload(part.key, part.size)
    eventually(lambda: all(it.ttl is None for it in objects.scan()))


def test_a_step_whose_upload_is_slower_than_its_ttl_arrives(cluster: LocalCluster, client: Client) -> None:
    objects = client.create_objects(uuid.uuid4().hex, ttl=TTL, upload_rate=MIB)
    parts = put_parts(objects, 1, size=3 * MIB)
    objects.put("run/step-1/.metadata", b"metadata", after=parts)
    assert_arrives(cluster, objects, parts)


def test_due_steps_outlast_an_outage_and_changes_of_leader_without_their_writer(
    cluster: LocalCluster, client: Client
) -> None:
    # The third marker first waits 2 s for the origin, while the TTL of its part runs.
    objects = client.create_objects(uuid.uuid4().hex, ttl=2 * TTL)
    writer = cluster.connect(timeout=60)
    own = writer.objects(objects.name)
    # A put that begins during an outage gets no TTL, so these begin before it.
    auto, plain = own.create("run/step-3/auto"), own.create("plain", upload="manual")
    first, second = put_parts(own, 1), put_parts(own, 2)
    own.put("run/step-2/.metadata", b"metadata", after=second, upload="manual")
    marker = own.create("run/step-1/.metadata", after=first)
    with outage(cluster, objects):
        marker.finish()
        with pytest.raises(qs.BatchUnavailableError):
            own.persist("run/step-2/.metadata", timeout=0.1)
        own.put("run/step-3/.metadata", b"metadata", after=[auto.finish()], timeout=4)
        plain.finish()
        writer.close()
        eventually(lambda: states(objects, "plain") == {"expired"})
        for node in nodes(cluster, "meta"):
            with frozen([node]):
                assert all(it.cached for it in objects.scan("run/", cluster_only=True))
    assert_arrives(cluster, objects, first + second)
    assert [it.in_origin for it in Run(objects, "run").steps()] == [True] * 3


def test_parts_expire_once_their_marker_cannot_arrive(cluster: LocalCluster, client: Client) -> None:
    objects = client.create_objects(uuid.uuid4().hex, ttl=TTL, overwrite=True)
    *markers, aborted = [objects.create(f"done-{step}", after=put_parts(objects, step)) for step in range(4)]
    successor = objects.create("done-1")
    with outage(cluster, objects):
        for marker in markers:
            marker.finish()
        eventually(lambda: not any(it.ttl for it in objects.scan(cluster_only=True)))
        assert states(objects, "") == {"manual", "pending"}
        objects.delete("done-0")
        successor.finish()
        objects.delete("run/step-2/part-0")
        aborted.abort()
        # The markers have started the uploads of their parts, which no TTL ends. That of the aborted one never did.
        eventually(lambda: states(objects, "run/step-3/") | states(objects, "done-2") == {"expired"})
    eventually(lambda: not any(it.cached for it in objects.scan("run/")), 120)


def test_a_full_quota_fails_new_puts_and_spares_a_due_step(cluster: LocalCluster, client: Client) -> None:
    objects = client.create_objects(uuid.uuid4().hex, ttl=TTL, copies=1, quota_bytes=3 * 16 * MIB)
    # The tag puts both objects into one shard, which has a third of the quota.
    part = objects.put("run/{tag}/part", payload("run/{tag}/part", 10 * MIB), upload="manual")
    marker = objects.create("run/done", after=[part])
    with outage(cluster, objects):
        marker.finish()
        eventually(lambda: not any(it.ttl for it in objects.scan(cluster_only=True)))
        with pytest.raises(qs.NoSpaceError):
            objects.put("{tag}/next", bytes(10 * MIB), upload="never", timeout=3)
    assert_arrives(cluster, objects, [part])


@pytest.mark.parametrize(("of_parts", "of_marker"), [("manual", "auto"), ("manual", "manual"), ("never", "never")])
def test_a_save_that_outlasts_its_ttl_fails(client: Client, of_parts: Any, of_marker: Any) -> None:
    objects = client.create_objects(uuid.uuid4().hex, ttl=600)
    parts = [*put_parts(objects, 1, of_parts), objects.put("early", b"part", upload=of_parts, ttl=0.001)]
    eventually(lambda: states(objects, "early") <= {"expired"})
    with pytest.raises(qs.LostError, match="early"):
        objects.put("done", b"", after=parts, upload=of_marker)
    assert not states(objects, "done")


def test_a_marker_that_is_not_due_fails_if_a_part_expires_during_its_put(client: Client) -> None:
    objects = client.create_objects(uuid.uuid4().hex, ttl=TTL, upload="manual")
    marker = objects.create("done", after=[objects.put("part", b"part")])
    eventually(lambda: states(objects, "part") == {"expired"})
    with pytest.raises(qs.LostError, match="part"):
        marker.finish()
