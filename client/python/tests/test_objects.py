"""Objects, against the folder origin of a local cluster."""

import asyncio
import gc
import gzip
import io
import mmap
import os
import pickle
import random
import shutil
import signal
import threading
import uuid
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
import torch

import quarry_store as qs
from limited import fresh_name
from quarry_store import Client, LocalCluster, Namespace, Objects
from quarry_store._native import PAGE_BYTES as PAGE
from support import MIB, eventually, frozen, nodes, payload, run_python

DATA = payload("object", 2 * PAGE + 1000)


@pytest.fixture
def objects(client: Client) -> Objects:
    return client.create_objects(fresh_name())


@pytest.fixture
def origin(cluster: LocalCluster, objects: Objects) -> Path:
    return cluster.origin_folder / objects.name


def test_a_buffer_that_changes_during_its_put_never_becomes_an_unreadable_object(objects: Objects) -> None:
    data, stop = np.zeros(PAGE // 8, np.uint64), threading.Event()

    def change() -> None:
        while not stop.is_set():
            np.add(data, 1, out=data)

    def is_refused() -> bool:
        key = uuid.uuid4().hex
        try:
            objects.put(key, data.data, upload="manual")
        except (qs.QuarryError, OSError) as error:
            assert objects.stat(key) is None
            return "changed during the put" in str(error)
        assert objects.get(key)
        return False

    thread = threading.Thread(target=change)
    thread.start()
    try:
        eventually(is_refused)
    finally:
        stop.set()
        thread.join()


def test_many_objects_are_put_read_and_deleted_and_fail_independently(objects: Objects) -> None:
    items = {f"many/{number:02}": payload(str(number), number) for number in range(20)}
    stored = objects.put_many(items, upload="manual")
    assert [(stat.key, stat.size) for stat in stored] == [(key, len(data)) for key, data in items.items()]
    assert objects.get_many([*items, "absent"]) == [*items.values(), None]
    assert objects.stat_many(["absent", "many/03"]) == [None, stored[3]]
    with pytest.raises(qs.BatchError) as failed:
        objects.put_many([("many/01", b"again"), ("new", b"new"), ("in//valid", b"")], upload="manual")
    errors = [(error.key, type(error)) for error in failed.value.errors]
    assert errors == [("many/01", qs.AlreadyExistsError), ("in//valid", qs.InvalidArgumentError)]
    assert objects.delete_many([*items, "absent", "new"]) == [*["done"] * 20, None, "done"]
    assert (objects.put_many({}), list(objects.list())) == ([], [])


def test_a_folder_is_listed_and_deleted_and_foreign_objects_need_the_option(objects: Objects, origin: Path) -> None:
    for key in ("run/1/a", "run/1/b/c", "run/10/a", "run/note"):
        objects.put(key, b"ours", wait_for_origin=True)
    (origin / "run/1/theirs").write_bytes(b"theirs")
    folders, found = objects.list_folder("run/")
    assert (folders, [it.key for it in found]) == (["run/1/", "run/10/"], ["run/note"])
    with pytest.raises(qs.BatchError) as failed:
        objects.delete_prefix("run/1/")
    assert [error.key for error in failed.value.errors] == ["run/1/theirs"]
    assert objects.delete_prefix("run/1/", include_origin_only=True) == ["run/1/theirs"]
    assert list(objects.list()) == ["run/10/a", "run/note"]
    with pytest.raises(qs.InvalidArgumentError):
        objects.delete_prefix("")


def test_an_object_is_uploaded_created_once_and_deleted_in_the_origin(objects: Objects, origin: Path) -> None:
    stat = objects.put(
        "größe/1", DATA, content_type="text/csv", metadata={"Run": "7"}, ttl=timedelta(days=1), wait_for_origin=True
    )
    assert stat.metadata == {"run": "7"}
    assert abs(stat.modified - datetime.now(UTC)) < timedelta(hours=1)
    assert (stat.key, stat.size, stat.state, stat.content_type) == ("größe/1", len(DATA), "uploaded", "text/csv")
    assert 80_000 < stat.ttl <= 86_400
    assert pickle.loads(pickle.dumps(stat)) == stat
    assert (origin / "größe/1").read_bytes() == DATA
    with pytest.raises(qs.AlreadyExistsError) as refused:
        objects.put("größe/1".encode(), b"other")
    assert (refused.value.key, refused.value.retryable) == ("größe/1".encode(), False)

    assert objects.delete("größe/1") in ("done", "pending")
    assert objects.get("größe/1") is None
    eventually(lambda: objects.delete("größe/1") is None)
    assert not (origin / "größe/1").exists()
    assert objects.put("größe/1", b"other", copies=1).version != stat.version
    assert (objects.get("größe/1"), objects.stat("größe/1").copies) == (b"other", 1)


def test_every_kind_of_read_returns_its_range(objects: Objects, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quarry_store._objects.reader.CHUNK_PAGES", 1)
    objects.put("key", DATA, upload="never")
    size = len(DATA)
    for start, end in [(0, None), (7, 8), (PAGE - 1, PAGE + 1), (5, 5), (size - 3, 1 << 70), (size + 1, None)]:
        expected, buffer = DATA[start:end], bytearray(size + 1)
        assert objects.get("key", start, end) == expected
        assert b"".join(objects.stream("key", start, end)) == expected
        assert objects.get_into("key", buffer, start, end) == len(expected)
        assert buffer == expected.ljust(size + 1, b"\0")
    assert [len(chunk) for chunk in objects.stream("key", 10)] == [PAGE - 10, PAGE, 1000]
    for start, end in [(-1, None), (5, 4)]:
        with pytest.raises(qs.InvalidArgumentError, match="start <= end"):
            objects.get("key", start, end)
    for buffer, cause in [(bytearray(9), "has 9 bytes"), (bytes(10), "read-only")]:
        with pytest.raises(qs.InvalidArgumentError, match=cause):
            objects.get_into("key", buffer, 0, 10)


def test_a_missing_object_differs_from_an_empty_one(objects: Objects) -> None:
    assert [objects.get("key"), objects.get_into("key", bytearray(1)), objects.stat("key")] == [None] * 3
    for read in (objects.open, lambda key: next(objects.stream(key))):
        with pytest.raises(qs.ObjectNotFoundError, match="key 'key'"):
            read("key")
    objects.put("key", io.BytesIO())
    assert [objects.get("key"), objects.get_into("key", bytearray()), list(objects.stream("key"))] == [b"", 0, []]
    assert objects.open("key").read() == b""


def test_a_put_takes_arrays_tensors_and_files(objects: Objects) -> None:
    tensor = torch.arange(600, dtype=torch.bfloat16).reshape(20, 30)
    objects.put("tensor", tensor.T)
    target = torch.zeros(20, 30, dtype=torch.bfloat16)
    assert objects.get_into("tensor", target.T) == 1200
    assert torch.equal(target, tensor)
    mapped = mmap.mmap(-1, 3)
    mapped.write(b"map")
    file = io.BytesIO(DATA)
    file.seek(5)
    sources = [(np.arange(3, dtype=np.uint8), b"\0\1\2"), (mapped, b"map"), (file, DATA[5:])]
    for number, (source, expected) in enumerate([*sources, (objects.open("tensor"), objects.get("tensor"))]):
        assert objects.put(str(number), source).size == len(expected)
        assert objects.get(str(number)) == expected


def test_a_file_that_fails_or_runs_dry_stores_nothing(objects: Objects) -> None:
    with pytest.raises(EOFError):
        objects.put("key", gzip.open(io.BytesIO(gzip.compress(DATA, 0)[:-100])))  # noqa: SIM115
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with open(reader, "rb") as pipe, open(writer, "wb", buffering=0) as feed:
        feed.write(b"start")
        with pytest.raises(BlockingIOError):
            objects.put("key", pipe)
    for text in (io.StringIO("text"), "text"):
        with pytest.raises(TypeError):
            objects.put("key", text)
    assert objects.stat("key") is None


def test_put_file_stores_a_window_of_a_path_file_or_memfd(objects: Objects, tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(DATA)
    objects.put_file("path", tmp_path / "data", 3, PAGE + 1)
    assert objects.get("path") == DATA[3 : PAGE + 4]
    with open(os.memfd_create("test"), "w+b") as file:
        file.write(b"still in Python's buffer")
        objects.put_file("file", file, 9)
        objects.put_file("memfd", file.fileno(), length=5)
        assert (objects.get("file"), objects.get("memfd"), file.tell()) == (b"Python's buffer", b"still", 24)
        for offset, length in [(25, None), (1, 24), (-1, 1), (1, -1)]:
            with pytest.raises(qs.InvalidArgumentError, match="has 24 bytes"):
                objects.put_file("refused", file, offset, length)
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "pipe", tmp_path):
        with pytest.raises(qs.InvalidArgumentError, match="regular file"):
            objects.put_file("refused", path)
    for source in (-1, tmp_path / "missing"):
        with pytest.raises(OSError, match=r"Bad file descriptor|No such file"):
            objects.put_file("refused", source)
    assert objects.stat("refused") is None


def test_torch_and_numpy_save_and_load_through_files(objects: Objects) -> None:
    state = {"large": torch.rand(3 * MIB), **{str(number): torch.rand(number) for number in range(50)}}
    with objects.create("model.pt") as writer:
        torch.save(state, writer)
        assert objects.stat("model.pt") is None
    with objects.open("model.pt") as reader:
        torch.testing.assert_close(torch.load(reader), state, rtol=0, atol=0)
        assert reader.stat.size == writer.stat.size == writer.tell()
    for save, pick in [(np.save, lambda it: it), (np.savez, lambda it: it["arr_0"])]:
        with objects.create(save.__name__) as writer:
            save(writer, np.arange(5))
        assert list(pick(np.load(objects.open(save.__name__)))) == [0, 1, 2, 3, 4]


def test_a_reader_behaves_like_a_file_in_memory(objects: Objects) -> None:
    data, choices = DATA * 2, random.Random(1)
    objects.put("key", data, upload="never")
    reader, model = objects.open("key"), io.BytesIO(data)
    assert b"".join(iter(lambda: reader.read(MIB), b"")) == model.read()
    for size in [0, 1, 100_000, PAGE, 3 * PAGE, -1] * 2:
        offset, whence = choices.choice([(choices.randrange(PAGE), 0), (-PAGE - 7, 1), (-1001, 2), (9, 2)])
        assert reader.seek(offset, whence) == model.seek(offset, whence)
        assert (reader.read(size), reader.readline(), reader.tell()) == (
            model.read(size),
            model.readline(),
            model.tell(),
        )


def test_a_writer_publishes_only_complete_objects(objects: Objects) -> None:
    def fail_inside_a_wrapper() -> None:
        with objects.create("key") as writer, io.TextIOWrapper(writer) as text:
            text.write("half")
            raise KeyError

    def swallow_a_failed_write() -> None:
        with objects.create("key") as writer, pytest.raises(TypeError):
            writer.write("text")

    with pytest.raises(KeyError):
        fail_inside_a_wrapper()
    with pytest.raises(qs.ClosedError, match="earlier error"):
        swallow_a_failed_write()
    with objects.create("key") as writer:
        writer.write(DATA)
        writer.abort()
    objects.create("key").write(b"collected")
    gc.collect()
    assert objects.stat("key") is None

    writer, buffer = objects.create("key"), bytearray(b"one")
    writer.write(buffer)
    buffer[:] = b"three"
    writer.write(buffer)
    writer.close()
    assert objects.get("key") == b"onethree"
    with pytest.raises(qs.ClosedError, match="finished"):
        writer.write(b"late")


def test_persist_has_a_result_per_key(objects: Objects, origin: Path) -> None:
    for key, upload in [("manual", "manual"), ("never", "never"), ("taken", "manual")]:
        assert objects.put(key, b"ours", upload=upload).state == upload
    origin.mkdir(exist_ok=True)
    (origin / "taken").write_bytes(b"theirs")
    with pytest.raises(qs.BatchError) as failed:
        objects.persist(["manual", "never", "taken", "missing"], timeout=120)
    assert failed.value.results[0].state == "uploaded"
    errors = [(error.key, type(error)) for error in failed.value.errors]
    assert errors == [("never", qs.UploadError), ("taken", qs.UploadError), ("missing", qs.ObjectNotFoundError)]
    assert (objects.stat("taken").state, (origin / "taken").read_bytes()) == ("conflict", b"theirs")
    assert [stat.key for stat in objects.persist("manual")] == ["manual"]
    assert objects.persist([]) == []


def test_a_persist_uploads_an_object_again_that_the_origin_has_lost(objects: Objects, origin: Path) -> None:
    version = objects.put("key", b"ours", wait_for_origin=True).version
    (origin / "key").unlink()
    assert [(stat.version, stat.state) for stat in objects.persist("key")] == [(version, "uploaded")]
    assert (origin / "key").read_bytes() == b"ours"


def test_a_wait_for_a_slow_upload_ends_with_the_object_stored(client: Client) -> None:
    slow = client.create_objects(fresh_name(), upload_rate=64 << 10)
    with pytest.raises(qs.UploadTimeoutError, match="is stored") as late:
        slow.put("key", DATA, wait_for_origin=0.2)
    assert not late.value.retryable
    with pytest.raises(qs.UnavailableError) as late:
        slow.persist(["key"], 0.2)
    assert late.value.retryable
    assert slow.get("key") == DATA
    assert slow.delete("key")


def test_the_objects_of_the_origin_are_listed_and_read_but_not_deleted(objects: Objects, origin: Path) -> None:
    objects.put("a/ours", b"ours", upload="manual")
    (origin / "a").mkdir(parents=True)
    keys = [f"a/{number:04}" for number in range(1100)]
    for key in keys:
        (origin / key).write_text(key)
    assert list(objects.list("a/")) == [*keys, "a/ours"]
    assert [(stat.size, stat.state) for stat in objects.scan("a/0007")] == [(6, None)]
    assert objects.get("a/0007") == b"a/0007"
    with pytest.raises(qs.AlreadyExistsError):
        objects.create("a/0007")
    with pytest.raises(qs.RefusedError, match="only in the origin"):
        objects.delete("a/0007")


def test_namespaces_and_arguments_are_checked(client: Client, namespace: Namespace, objects: Objects) -> None:
    assert client.objects(objects.name).origin == f"folder://{objects.name}"
    assert client.create_objects(objects.name, exist_ok=True).origin == objects.origin
    with pytest.raises(qs.AlreadyExistsError):
        client.create_objects(objects.name)
    with pytest.raises(qs.AlreadyExistsError, match="holds objects"):
        client.create_namespace(objects.name, durable=True, exist_ok=True)
    with pytest.raises(qs.NamespaceNotFoundError):
        client.objects("missing")
    local = client.create_objects(fresh_name(), origin=None, copies=1, revalidate_after=0)
    assert (local.origin, local.copies, local.put("key", b"1").state) == (None, 1, "never")
    for call, cause in [
        (lambda: client.objects(namespace.name), "holds values"),
        (lambda: client.namespace(objects.name), "holds objects"),
        (lambda: client.create_objects("refused", origin="/tmp/folder"), "invalid origin"),
        (lambda: client.create_objects("my runs"), "name must be"),
        (lambda: local.put("other", b"", wait_for_origin=True), "origin"),
        (lambda: objects.put("../key", b""), r"key '\.\./key'"),
        (lambda: objects.persist(["a", "b//c"]), "key 'b//c'"),
        (lambda: objects.put("key", b"", upload="soon"), "auto, manual or never"),
        (lambda: objects.put("key", b"", copies=4), "copies"),
        (lambda: objects.create("key", content_type="a\r\nb"), "content type"),
        (lambda: objects.create("key", metadata={"a b": ""}), "metadata name"),
        (lambda: objects.get("key", timeout=0), "timeout"),
    ]:
        with pytest.raises(qs.InvalidArgumentError, match=cause):
            call()
    with pytest.raises(TypeError, match="replace"):
        objects.put("key", b"", replace=True)


def test_asyncio_has_the_same_calls(cluster: LocalCluster, tmp_path: Path) -> None:
    async def main() -> None:
        async with await qs.connect_async(cluster.file, timeout=60) as client:
            objects = await client.objects((await client.create_objects(fresh_name(), upload="manual")).name)
            (tmp_path / "data").write_bytes(b"host")
            await asyncio.gather(objects.put("a", b"bytes"), objects.put_file("b", tmp_path / "data"))
            async with await objects.create("c") as writer:
                await writer.write(DATA)
            # The put's read blocks until this task writes.
            source, sink = os.pipe()
            with open(source, "rb") as pipe:
                put = asyncio.create_task(objects.put("d", pipe))
                assert [key async for key in objects.list()] == ["a", "b", "c"]
                with open(sink, "wb") as feed:
                    feed.write(b"pipe")
                await put
            assert await asyncio.gather(*map(objects.get, "abd")) == [b"bytes", b"host", b"pipe"]
            assert b"".join([chunk async for chunk in objects.stream("c", 1)]) == DATA[1:]
            async with await objects.open("c") as reader:
                reader.seek(PAGE - 2)
                assert (await reader.read(4), await reader.read()) == (DATA[PAGE - 2 : PAGE + 2], DATA[PAGE + 2 :])
            assert [stat.state for stat in await objects.persist(["a", "b"])] == ["uploaded"] * 2
            assert await objects.delete("c") == "done"

    asyncio.run(main())


def test_a_timeout_ctrl_c_or_cancellation_ends_a_stalled_transfer(own_cluster: LocalCluster) -> None:
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with own_cluster.connect(timeout=3600) as client:
        objects, buffer = client.create_objects("saved", origin=None), bytearray(len(DATA))
        objects.put("key", DATA)
        writer = objects.create("interrupted")
        handle = asyncio.run(asyncio.run(qs.connect_async(own_cluster.file)).objects("saved"))
        with frozen(nodes(own_cluster, "data")):
            with pytest.raises(qs.UnavailableError) as failed:
                objects.get("key", timeout=0.2)
            assert (failed.value.key, failed.value.retryable) == ("key", True)
            with pytest.raises(TimeoutError):
                asyncio.run(asyncio.wait_for(handle.get_into("key", buffer), 0.3))
            # The timer's thread needs the GIL.
            threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
            with pytest.raises(KeyboardInterrupt):
                writer.write(bytes(512 * MIB))
        with pytest.raises(qs.ClosedError):
            writer.finish()
        assert (objects.get("key"), objects.stat("interrupted")) == (DATA, None)
        assert buffer == bytes(len(DATA))
    signal.signal(signal.SIGINT, previous)


def test_a_forked_child_leaves_the_put_of_its_parent_intact(cluster: LocalCluster, objects: Objects) -> None:
    script = """
        import os, sys
        import quarry_store as qs

        objects = qs.connect(sys.argv[1], timeout=60).objects(sys.argv[2])
        with objects.create("key") as writer:
            writer.write(b"before ")
            if os.fork() == 0:
                try:
                    writer.write(b"child ")
                except qs.ClosedError as error:
                    print(error)
                sys.exit()
            assert os.wait()[1] == 0
            writer.write(b"after")
    """
    assert "connect after a fork" in run_python(script, cluster.file, objects.name)
    assert objects.get("key") == b"before after"


def test_a_listing_warns_of_unreadable_names_and_can_skip_the_origin(objects: Objects, origin: Path) -> None:
    objects.put("ours", b"ours", wait_for_origin=True)
    for name in ["notes.", "line\nbreak"]:
        (origin / name).write_bytes(b"theirs")
    with pytest.warns(RuntimeWarning, match="break' is left out"):
        assert list(objects.list()) == ["notes.", "ours"]
    assert objects.get("notes.") == b"theirs"
    objects.put("k=Acme Inc./0", b"row", wait_for_origin=True)
    assert (origin / "k=Acme Inc." / "0").read_bytes() == b"row"
    assert list(objects.list(cluster_only=True)) == ["k=Acme Inc./0", "ours"]


def test_a_get_starts_over_if_the_origins_object_was_replaced(objects: Objects, origin: Path) -> None:
    origin.mkdir(exist_ok=True)
    (origin / "key").write_bytes(bytes(2 * PAGE))
    assert objects.get("key", 0, 2) == bytes(2)
    (origin / "key").write_bytes(DATA)
    assert objects.get("key") == DATA


def test_a_file_that_is_read_in_pieces_reports_damage_in_the_origin(objects: Objects, origin: Path) -> None:
    # On a busy machine, a short TTL may end before the upload begins.
    for ttl in (1, 5, 25):
        key = f"held for {ttl}"
        with suppress(qs.UploadError):
            objects.put(key, DATA, ttl=ttl, wait_for_origin=True)
            break
    eventually(lambda: not objects.stat(key).cached)
    before = (origin / key).stat()
    with (origin / key).open("r+b") as file:
        file.write(bytes([DATA[0] ^ 1]))
    os.utime(origin / key, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(qs.IntegrityError, match="checksum"), objects.open(key) as file:
        shutil.copyfileobj(file, io.BytesIO())


def test_a_namespace_with_overwrite_replaces_objects_on_their_conditions(client: Client, objects: Objects) -> None:
    first = objects.put("latest", b"1")
    with pytest.raises(qs.AlreadyExistsError, match="overwrite"):
        objects.put("latest", b"2")
    client.set_namespace(objects.name, overwrite=True)
    again = client.objects(objects.name)
    assert (again.overwrite, objects.overwrite) == (True, False)
    assert client.create_objects(fresh_name(), overwrite=True).overwrite
    again.put("latest", b"2", if_version=first.version)
    with pytest.raises(qs.ConflictError, match="expected version"):
        again.put("latest", b"3", if_version=first.version)
    with pytest.raises(qs.AlreadyExistsError):
        again.put("latest", b"3", if_absent=True)
    assert again.get("latest") == b"2"
    assert again.put("latest", b"4", wait_for_origin=True).state == "uploaded"
