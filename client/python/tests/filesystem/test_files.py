"""The fsspec file system: files, folders, ranges, transactions, other processes and other libraries."""

import gc
import gzip
import io
import pickle
import random
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import fsspec
import pytest
from fsspec import AbstractFileSystem

from quarry_store import Client, ConflictError, DeadlineError, LocalCluster, Namespace, Objects, UnavailableError
from quarry_store._native import PAGE_BYTES
from quarry_store._objects.entry import Entry, Memory
from quarry_store.fsspec import _ranges, _writing
from support import code_blocks, payload, run_python

OPENERS: dict[str, tuple[Callable[[AbstractFileSystem, str], Any], str | bytes]] = {
    "binary": (lambda fs, url: fs.open(url, "wb"), b"data"),
    "text": (lambda fs, url: fs.open(url, "w"), "data"),
    "gzip": (lambda fs, url: fs.open(url, "wb", compression="gzip"), b"data"),
    "text-gzip": (lambda fs, url: fs.open(url, "w", compression="gzip"), "data"),
    "url": (lambda _, url: fsspec.open(url, "wb"), b"data"),
    "url-text-gzip": (lambda _, url: fsspec.open(url, "w", compression="gzip"), "data"),
    "opened-gzip": (lambda fs, url: fsspec.open(fs.unstrip_protocol(url), "wb", compression="gzip").open(), b"data"),
    "opened-text-gzip": (lambda fs, url: fsspec.open(fs.unstrip_protocol(url), "w", compression="gzip").open(), "data"),
}


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("kind", OPENERS)
def test_a_block_publishes_unless_it_raises(fs: AbstractFileSystem, once: Objects, kind: str) -> None:
    opener, data = OPENERS[kind]

    def write(error: BaseException | None) -> None:
        with opener(fs, f"quarry://{once.name}/file") as file:
            file.write(data)
            if error:
                raise error

    with pytest.raises(KeyboardInterrupt):
        write(KeyboardInterrupt())
    gc.collect()
    assert once.stat("file") is None
    try:
        raise LookupError
    except LookupError:
        # An exception that began before the open, as in a crash handler, is no reason to discard.
        write(None)
    stored = once.get("file")
    assert (gzip.decompress(stored) if "gzip" in kind else stored) == b"data"


@pytest.mark.parametrize("kind", ["binary", "text", "gzip", "text-gzip", "opened-gzip", "opened-text-gzip"])
def test_a_close_during_an_exception_raises_and_keeps_the_old_object(
    fs: AbstractFileSystem, mutable: Objects, kind: str
) -> None:
    opener, data = OPENERS[kind]
    mutable.put("file", b"old")
    file = opener(fs, f"{mutable.name}/file")
    try:
        file.write(data)
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        with pytest.raises(OSError, match="closed during KeyboardInterrupt"):
            file.close()
    file.close()
    assert mutable.get("file") == b"old"


@pytest.mark.parametrize("compression", ["gzip", "bz2", "xz", "zip"])
def test_the_close_of_a_compressor_publishes_its_file(
    fs: AbstractFileSystem, once: Objects, tmp_path: Path, compression: str
) -> None:
    url = f"quarry://{once.name}/file"
    file = fsspec.open(url, "wb", compression=compression).open()
    file.write(b"data")
    assert compression == "zip" or file.tell() == 4
    file.close()
    with fsspec.open(url, compression=compression) as stored:
        assert stored.read() == b"data"
    with fsspec.open(tmp_path / "local", "wb", compression="gzip") as local:
        assert isinstance(local, gzip.GzipFile)


def test_a_close_within_the_files_block_leaves_the_decision_to_the_block(fs: AbstractFileSystem, once: Objects) -> None:
    with fs.open(f"{once.name}/whole", "wb") as file:
        try:
            file.write(b"all")
            raise StopIteration
        except StopIteration:
            file.close()
    with (
        pytest.raises(OSError, match="not published"),
        fs.open(f"{once.name}/partial", "wb") as file,
        suppress(LookupError),
        io.TextIOWrapper(file),
    ):
        raise LookupError
    assert once.get_many(["whole", "partial"]) == [b"all", None]


def test_a_close_after_a_failed_write_raises(
    fs: AbstractFileSystem, once: Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = fs.open(f"{once.name}/file", "wb")
    monkeypatch.setattr(_writing.Draft, "write", Mock(side_effect=ConnectionError))
    with pytest.raises(ConnectionError):
        file.write(bytes(_writing.BUFFER_BYTES + 1))
    with pytest.raises(OSError, match="not published"):
        file.close()


@pytest.mark.parametrize("kind", ["binary", "text", "gzip", "text-gzip", "opened-gzip", "opened-text-gzip"])
def test_a_file_that_is_never_closed_is_discarded_and_an_error_is_logged(
    fs: AbstractFileSystem, once: Objects, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    opener, data = OPENERS[kind]
    opener(fs, f"{once.name}/file").write(data)
    gc.collect()
    assert [it.levelname for it in caplog.records if "never closed" in it.message] == ["ERROR"]
    assert once.stat("file") is None


def test_an_existing_key_is_refused_at_open(fs: AbstractFileSystem, once: Objects) -> None:
    for name in ("file", ".metadata"):
        fs.pipe(f"{once.name}/{name}", b"first")
        with pytest.raises(FileExistsError):
            fs.open(f"{once.name}/{name}", "wb")
        assert once.get(name) == b"first"
    with pytest.raises(NotImplementedError, match="overwrite"):
        fs.open(f"{once.name}/file", "ab")
    with pytest.raises(FileNotFoundError, match="namespace"):
        fs.open("no-such-namespace/file", "wb")
    with pytest.raises(TypeError, match="copys"):
        fsspec.filesystem("quarry", copys=1)


def test_an_append_adds_to_a_small_file_and_never_loses_another(
    fs: AbstractFileSystem, mutable: Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = f"{mutable.name}/log"
    for name, compression in (("log", None), ("log.gz", "gzip")):
        for line, options in (("one\n", {"content_type": "text/csv"}), ("two\n", {})):
            with fs.open(f"{mutable.name}/{name}", "a", compression=compression, **options) as file:
                file.write(line)
        assert fs.read_text(f"{mutable.name}/{name}", compression=compression) == "one\ntwo\n"
    assert fs.info(path)["content_type"] == "text/csv"

    first, second = fs.open(path, "ab"), fs.open(path, "ab")
    assert first.tell() == 8
    first.write(b"first")
    second.write(b"second")
    first.close()
    with pytest.raises(ConflictError):
        second.close()
    monkeypatch.setattr(_writing, "APPEND_BYTES_MAX", 12)
    with pytest.raises(OSError, match="limited"):
        fs.open(path, "ab")
    assert mutable.get("log") == b"one\ntwo\nfirst"


def test_a_transaction_publishes_at_its_end_or_not_at_all(fs: AbstractFileSystem, mutable: Objects) -> None:
    def write(data: bytes) -> None:
        with fs.transaction:
            with fs.open(f"{mutable.name}/a", "wb") as file:
                file.write(data)
            fs.pipe(f"{mutable.name}/b", data)
            assert data not in (mutable.get("a"), mutable.get("b"))
            if data == b"bad":
                raise LookupError

    write(b"old")
    write(b"new")
    with pytest.raises(LookupError):
        write(b"bad")
    assert (mutable.get("a"), mutable.get("b")) == (b"new", b"new")


def test_files_and_ranges_return_the_written_bytes(fs: AbstractFileSystem, once: Objects) -> None:
    path, data = f"{once.name}/file", payload("ranges", 2 * PAGE_BYTES + 1000)
    with fs.open(path, "wb", content_type="a/b") as file:
        for start, end in ((0, 10), (10, PAGE_BYTES), (PAGE_BYTES, PAGE_BYTES + 5), (PAGE_BYTES + 5, None)):
            file.write(data[start:end])
        assert file.tell() == len(data)
    assert (fs.info(path)["size"], fs.info(path)["content_type"]) == (len(data), "a/b")
    assert abs(fs.modified(path) - datetime.now(UTC)) < timedelta(hours=1)

    bounds = [
        (5, 9),
        (None, None),
        (0, 7),
        (-3, None),
        (9, 5),
        (PAGE_BYTES - 1, PAGE_BYTES + 1),
        (1 << 40, None),
        (3, -3),
    ]
    starts, ends = [start for start, _ in bounds], [end for _, end in bounds]
    *found, missing = fs.cat_ranges([path] * len(bounds) + [f"{path}2"], [*starts, 0], [*ends, 1])
    assert found == [data[start:end] for start, end in bounds]
    assert isinstance(missing, FileNotFoundError)
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges([f"{path}2"], 0, 1, on_error="raise")

    for cache_type in (None, "readahead"):
        with fs.open(path, cache_type=cache_type) as file:
            expected, buffer = io.BytesIO(data), bytearray(len(data))
            assert [file.readline(), file.readline(2)] == [expected.readline(), expected.readline(2)]
            length = file.readinto(buffer)
            assert buffer[:length] == expected.read()


def test_cat_returns_small_large_and_missing_objects_in_one_call(fs: AbstractFileSystem, once: Objects) -> None:
    small = {f"{once.name}/{length}": random.randbytes(length) for length in [*range(150), 64 << 10]}
    large = {f"{once.name}/{length}": random.randbytes(length) for length in ((64 << 10) + 1, PAGE_BYTES + 1)}
    fs.pipe(small)
    fs.pipe(large)
    missing = f"{once.name}/missing"
    found = fs.cat([*small, missing, *large], on_error="return")
    assert isinstance(found.pop(missing), FileNotFoundError)
    assert found == small | large
    assert fs.cat([*large], batch_size=1) == large
    assert fs.cat([*large], start=1, end=3) == {path: data[1:3] for path, data in large.items()}


def test_a_plan_serves_each_range_once_and_merges_neighbours() -> None:
    assert _ranges.plan([range(n, n + 100) for n in range(0, 100_000, 200)]) == [(range(99_900), [*range(500)])]
    choose = random.Random(0).randrange
    spans = [range(start := choose(40 * PAGE_BYTES), start + choose(1 << choose(24))) for _ in range(2000)]
    reads = _ranges.plan(spans)
    assert sorted(index for read in reads for index in read.serves) == [n for n, span in enumerate(spans) if span]
    for span, serves in reads:
        assert all(span.start <= spans[index].start and spans[index].stop <= span.stop for index in serves)
        assert len(serves) == 1 or len(span) <= _ranges.MERGED_BYTES_MAX


def test_folders_include_the_origin_and_moves_lose_nothing(
    fs: AbstractFileSystem, mutable: Objects, namespace: Namespace, cluster: LocalCluster, tmp_path: Path
) -> None:
    root = mutable.name
    fs.pipe({f"{root}/a/0": b"", f"{root}/a/1": b"1", f"{root}/a/b/2": b"2", f"{root}/ab": b"3"})
    foreign = cluster.origin_folder / root / "c/foreign"
    foreign.parent.mkdir(parents=True)
    foreign.write_bytes(b"4")
    assert {root, namespace.name} & set(fs.ls("", detail=False)) == {root}
    assert fs.ls(root, detail=False) == [f"{root}/a", f"{root}/ab", f"{root}/c"]
    assert fs.du(root) == 4
    assert fsspec.filesystem("quarry", cluster_only=True).ls(root, detail=False) == [f"{root}/a", f"{root}/ab"]

    fs.mv(f"quarry://{root}/ab", f"{root}/ab")
    with pytest.raises(OSError, match="both a source and a target"):
        fs.mv(f"{root}/ab", f"{root}/")
    with pytest.raises(IsADirectoryError):
        fs.rm(f"{root}/a")
    with pytest.raises(OSError, match="not empty"):
        fs.rmdir(f"{root}/a")
    with pytest.raises(FileNotFoundError):
        fs.rm(f"{root}/missing")
    fs.mv(f"{root}/a/", f"{root}/d/", recursive=True, maxdepth=1)
    fs.rm(f"{root}/c", recursive=True)
    assert fs.glob(f"{root}/*/?") == [f"{root}/a/b", f"{root}/d/0", f"{root}/d/1"]

    fs.get(f"{root}/", str(tmp_path), recursive=True)
    with pytest.raises(FileNotFoundError):
        fs.get_file(f"{root}/missing", str(tmp_path / "ab"))
    files = {str(file.relative_to(tmp_path)): file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    assert files == {"a/b/2": b"2", "ab": b"3", "d/0": b"", "d/1": b"1"}


def test_an_outage_does_not_look_like_a_missing_file(
    fs: AbstractFileSystem, once: Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: Entry) -> None:
        raise UnavailableError("the origin is down")

    monkeypatch.setattr(Entry, "stat", fail)
    monkeypatch.setattr(Entry, "is_folder", fail)
    for ask in (fs.exists, fs.isfile, fs.isdir, fs.find):
        with pytest.raises(UnavailableError):
            ask(f"{once.name}/step-1/.metadata")

    def time_out(_: Entry) -> None:
        raise DeadlineError("the cluster is down")

    assert list(fs.walk("no-such-namespace")) == []
    monkeypatch.setattr(Entry, "children", time_out)
    with pytest.raises(TimeoutError):
        list(fs.walk(once.name))


def test_a_pickled_file_continues_in_its_version(fs: AbstractFileSystem, mutable: Objects) -> None:
    fs.pipe(f"{mutable.name}/file", b"first")
    with fs.open(f"{mutable.name}/file") as file:
        file.read(2)
        pickled = pickle.dumps(file)
    assert pickle.loads(pickled).read() == b"rst"
    fs.pipe(f"{mutable.name}/file", b"second")
    with pytest.raises(ConflictError):
        pickle.loads(pickled)


def test_a_forked_child_uses_the_file_system_and_open_files(fs: AbstractFileSystem, once: Objects) -> None:
    script = """
        import fsspec, os, sys
        fs, root = fsspec.core.url_to_fs(sys.argv[1])
        fs.pipe(f"{root}/parent", b"parent")
        file = fs.open(f"{root}/parent")
        if os.fork() == 0:
            fs.pipe(f"{root}/child", file.read() + fs.cat(f"{root}/parent"))
            os._exit(0)
        print(os.wait()[1], fs.cat(f"{root}/child"), file.read())
    """
    assert run_python(script, f"quarry://{once.name}") == "0 b'parentparent' b'parent'\n"


def test_the_examples_of_the_page_run_twice(fs: AbstractFileSystem) -> None:
    examples = "\n".join(code_blocks("docs/use/fsspec.md", "python"))
    assert run_python(f"{examples}\n{examples}\nprint('end')") == "end\n"


def test_a_move_never_takes_an_object_out_of_the_origin(
    fs: AbstractFileSystem, mutable: Objects, cluster: LocalCluster
) -> None:
    mutable.put("source", b"kept", wait_for_origin=60)
    fs.mv(f"{mutable.name}/source", f"{mutable.name}/target", upload="manual")
    assert (cluster.origin_folder / mutable.name / "target").read_bytes() == b"kept"
    assert mutable.get("source") is None


def test_a_move_keeps_a_source_that_is_overwritten_after_its_copy(
    fs: Any, mutable: Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutable.put("source", b"old")
    copy = fs._cp_file

    async def copy_and_overwrite(source: str, target: str, **options: Any) -> Any:
        copied = await copy(source, target, **options)
        await fs._pipe_file(source, b"new")
        return copied

    monkeypatch.setattr(fs, "_cp_file", copy_and_overwrite)
    with pytest.raises(ConflictError):
        fs.mv(f"{mutable.name}/source", f"{mutable.name}/target")
    assert (mutable.get("source"), mutable.get("target")) == (b"new", b"old")


def test_the_first_lookup_finds_a_file_in_a_namespace_that_was_just_replaced(
    fs: fsspec.AbstractFileSystem, client: Client, once: Objects
) -> None:
    path = f"{once.name}/file"
    assert not fs.exists(path)
    for number, lookup in enumerate([fs.exists, fs.isfile, fs.cat_file, lambda _: fs.find(once.name)]):
        client.delete_namespace(once.name, drop_unuploaded=True)
        client.create_objects(once.name, origin=f"folder://{once.name}-{number}").put("file", b"new")
        assert lookup(path)


def test_a_replaced_namespace_is_opened_again_and_inherits_no_notes_on_another_origin(
    fs: fsspec.AbstractFileSystem, client: Client, once: Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quarry_store._objects.entry.REOPEN_AFTER", 0)
    notes = Memory[str]()
    notes.set(fsspec.asyn.sync(fs.loop, fs._entry, f"{once.name}/run"), "empty")
    client.delete_namespace(once.name)
    client.create_objects(once.name, origin=f"folder://{once.name}-other").put("file", b"new")
    assert fs.cat_file(f"{once.name}/file") == b"new"
    assert notes.get(fsspec.asyn.sync(fs.loop, fs._entry, f"{once.name}/run")) is None
