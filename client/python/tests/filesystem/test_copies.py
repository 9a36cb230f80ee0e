"""Copies of checkpoints: by one call, and file by file as pyarrow and Ray make them."""

import json
import pickle
from contextlib import suppress
from itertools import permutations
from pathlib import Path
from typing import Any

import fsspec
import pyarrow.fs
import pytest
from fsspec import AbstractFileSystem

from quarry_store import InvalidArgumentError, LocalCluster, Objects, Run
from quarry_store._checkpoints.by_url import _puts
from quarry_store._objects.entry import Entry
from support import run_python

SHARDS = ["__0_0.distcp", "__1_0.distcp"]
NAMES = [".metadata", *SHARDS]


def files(text: str) -> dict[str, bytes]:
    return {".metadata": pickle.dumps([*SHARDS, text])} | {name: f"{name} {text}".encode() for name in SHARDS}


def write(fs: AbstractFileSystem, folder: str, text: str, *names: str) -> None:
    for name in names:
        with fs.open(f"{folder}/{name}", "wb") as file:
            file.write(files(text)[name])


def assert_whole(objects: Objects, folder: str, text: str) -> None:
    stats = list(objects.scan(f"{folder}/"))
    assert {it.key.removeprefix(f"{folder}/"): objects.get(it.key) for it in stats} == files(text)
    assert objects.named_by(f"{folder}/.metadata") == [(it.key, it.version) for it in stats[1:]]


@pytest.mark.parametrize("use_threads", [False, True])
def test_pyarrow_copies_a_checkpoint_in_and_within_and_out(
    fs: AbstractFileSystem, once: Objects, cluster: LocalCluster, tmp_path: Path, use_threads: bool
) -> None:
    arrow = pyarrow.fs.PyFileSystem(pyarrow.fs.FSSpecHandler(fs))
    for folder in ("in", "out"):
        (tmp_path / folder).mkdir()
    for name, data in files("a").items():
        (tmp_path / "in" / name).write_bytes(data)
    first, second, options = f"{once.name}/1", f"{once.name}/2", {"use_threads": use_threads}
    pyarrow.fs.copy_files(str(tmp_path / "in"), first, destination_filesystem=arrow, **options)
    pyarrow.fs.copy_files(first, second, source_filesystem=arrow, destination_filesystem=arrow, **options)
    pyarrow.fs.copy_files(second, str(tmp_path / "out"), source_filesystem=arrow, **options)
    for folder in ("1", "2"):
        assert_whole(once, folder, "a")
    once.persist("2/.metadata", 120)
    for folder in (tmp_path / "out", cluster.origin_folder / second):
        assert {it.name: it.read_bytes() for it in folder.iterdir()} == files("a")


@pytest.mark.parametrize("kind", ["once", "mutable"])
def test_files_in_any_order_make_a_checkpoint_with_the_last_also_over_leftovers(
    fs: AbstractFileSystem, kind: str, request: pytest.FixtureRequest
) -> None:
    objects: Objects = request.getfixturevalue(kind)
    for step, order in enumerate(permutations(NAMES)):
        folder = f"{objects.name}/{step}"
        write(fs, folder, "a", *order[:-1])
        assert objects.stat(f"{step}/.metadata") is None
        write(fs, folder, "a", order[-1])
        assert_whole(objects, str(step), "a")
        for name in NAMES:
            with pytest.raises(FileExistsError):
                write(fs, folder, "b", name)

        # Another process has died in its copy or save.
        for name in (".metadata.waiting", *SHARDS[: 1 + step % 2]):
            objects.put(f"again-{step}/{name}", files("old")[name.removesuffix(".waiting")], upload="manual")
        write(fs, f"{objects.name}/again-{step}", "b", *order)
        assert_whole(objects, f"again-{step}", "b")


def test_a_process_reports_a_waiting_marker_and_another_completes_it(
    fs: AbstractFileSystem, once: Objects, capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    script = """
        import fsspec, sys
        with fsspec.open(sys.argv[1], "wb") as file:
            file.write(bytes.fromhex(sys.argv[2]))
    """
    run_python(script, f"quarry://{once.name}/1/.metadata", files("a")[".metadata"].hex())
    assert "1 is not a checkpoint yet" in capfd.readouterr().err
    assert [it.state for it in Run(once).steps()] == ["incomplete"]
    for name in SHARDS:
        (tmp_path / name).write_bytes(files("a")[name])
    fs.put(f"{tmp_path}/", f"{once.name}/1", recursive=True)
    assert_whole(once, "1", "a")


def test_a_file_that_metadata_does_not_refer_to_is_no_part(
    fs: AbstractFileSystem, mutable: Objects, tmp_path: Path
) -> None:
    for folder, content in (("1", files("a")), ("plain", {".metadata": b"hi"})):
        (tmp_path / folder).mkdir()
        for name, data in (content | {"eval.json": b"{}"}).items():
            (tmp_path / folder / name).write_bytes(data)
    fs.put(f"{tmp_path}/", f"{mutable.name}/in", recursive=True)
    fs.copy(f"{mutable.name}/in", f"{mutable.name}/copy", recursive=True)
    for folder in ("in", "copy"):
        fs.put(str(tmp_path / "1/eval.json"), f"{mutable.name}/{folder}/1/eval.json")
        fs.rm([f"{mutable.name}/{folder}/{name}/eval.json" for name in ("1", "plain")])
        assert_whole(mutable, f"{folder}/1", "a")
        assert mutable.named_by(f"{folder}/plain/.metadata") == []


@pytest.mark.parametrize("kind", ["writer", "callback", "list"])
def test_a_copy_keeps_the_marker_and_refuses_a_broken_checkpoint(
    fs: AbstractFileSystem, mutable: Objects, tmp_path: Path, kind: str
) -> None:
    save = "save-0123456789abcdef"
    names = [f"__{rank}_0.{save}.distcp" if kind == "writer" else f"{save}/{rank}" for rank in (0, 1)]
    index = json.dumps({"folder": save, "files": ["0", "1"]}).encode()
    content = {"writer": pickle.dumps(names), "callback": index, "list": b"unknown"}[kind]
    mutable.put("1/.metadata", content, after=[mutable.put(f"1/{name}", b"part") for name in names])
    root = mutable.name
    fs.copy(f"{root}/1", f"{root}/2", recursive=True)
    fs.mv(f"{root}/2", f"{root}/3", recursive=True)
    assert [key for key, _ in mutable.named_by("3/.metadata")] == [f"3/{name}" for name in names]

    mutable.put(f"1/{names[0]}", b"replaced")
    mutable.delete(f"3/{names[0]}")
    for source, why in (("1", "was replaced"), ("3", "missing rank file")):
        for transfer, target in ((fs.copy, f"{root}/c"), (fs.mv, f"{root}/m"), (fs.get, f"{tmp_path}/")):
            with pytest.raises(OSError, match=why):
                transfer(f"{root}/{source}", f"{target}{source}", recursive=True)
    assert [key for key in mutable.list() if key.endswith(".metadata")] == ["1/.metadata", "3/.metadata"]
    assert list(tmp_path.rglob(".metadata")) == []


def test_a_download_over_a_checkpoint_never_leaves_a_marker_beside_two_saves(
    fs: AbstractFileSystem, once: Objects, tmp_path: Path
) -> None:
    for text in "abc":
        write(fs, f"{once.name}/{text}", text, *NAMES)
    once.delete(f"c/{SHARDS[1]}")
    fs.get(f"{once.name}/a/", f"{tmp_path}/", recursive=True)
    with pytest.raises(FileNotFoundError, match="missing rank file"):
        fs.get(f"{once.name}/c/", f"{tmp_path}/", recursive=True)
    assert {it.name: it.read_bytes() for it in tmp_path.iterdir()} == files("a")

    (tmp_path / SHARDS[1]).unlink()
    (tmp_path / SHARDS[1]).mkdir()
    for text, has_marker in (("a", True), ("b", False)):
        with pytest.raises(IsADirectoryError):
            fs.get(f"{once.name}/{text}/", f"{tmp_path}/", recursive=True, batch_size=1)
        assert (tmp_path / SHARDS[0]).read_bytes() == files(text)[SHARDS[0]]
        assert (tmp_path / ".metadata").exists() == has_marker


@pytest.mark.parametrize("marker", [".metadata", "commit_success.txt"])
@pytest.mark.parametrize("via", ["put", "copy", "mv", "pipe"])
def test_a_failed_copy_over_a_checkpoint_never_leaves_a_marker_beside_two_saves(
    fs: AbstractFileSystem, mutable: Objects, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, via: str, marker: str
) -> None:
    names, target = [marker, "model.pt", "optimizer.pt"], f"{mutable.name}/run/step-1"
    single = fsspec.filesystem("quarry", batch_size=1)

    def copy(text: str) -> None:
        if via == "put":
            for name in names:
                (tmp_path / name).write_text(text)
            single.put(f"{tmp_path}/", f"{target}/", recursive=True)
        elif via == "pipe":
            single.pipe({f"{target}/{name}": text.encode() for name in names})
        else:
            mutable.put_many({f"source/{name}": text.encode() for name in names})
            getattr(single, via)(f"{mutable.name}/source/", f"{target}/", recursive=True)

    def stored() -> list[bytes | None]:
        return mutable.get_many([f"run/step-1/{name}" for name in names])

    def fail_at_last_part(entry: Entry, *arguments: Any) -> Any:
        if entry.name == "optimizer.pt":
            raise ConnectionError
        return prepare(entry, *arguments)

    copy("old")
    prepare = _puts._prepare
    with monkeypatch.context() as patch:
        patch.setattr(_puts, "_prepare", fail_at_last_part)
        for text, expected in (("old", [b"old", b"old", b"old"]), ("new", [None, b"new", b"old"])):
            with pytest.raises(ConnectionError):
                copy(text)
            assert stored() == expected
    for text in ("new", "newer"):
        copy(text)
        assert stored() == [text.encode()] * 3


def test_a_copy_that_is_refused_or_discarded_leaves_the_checkpoint_in_its_place(
    fs: AbstractFileSystem, mutable: Objects
) -> None:
    def step(number: int, text: bytes) -> dict[str, bytes]:
        return {f"{mutable.name}/{number}/{name}": text for name in (".metadata", "model.pt")}

    fs.pipe(step(1, b"old"))
    mutable.put("2/.metadata", b"broken", after=[mutable.put("2/model.pt", b"broken")])
    mutable.put("2/model.pt", b"replaced")
    with pytest.raises(OSError, match="was replaced"):
        fs.copy(f"{mutable.name}/2/", f"{mutable.name}/1/", recursive=True)
    with pytest.raises(FileExistsError):
        fs.pipe(step(1, b"new"), mode="create")
    with pytest.raises(InvalidArgumentError):
        fs.pipe(step(1, b"new"), ttl=-1)
    with suppress(InterruptedError), fs.transaction:
        fs.pipe(step(1, b"new"))
        raise InterruptedError
    assert fs.cat([*step(1, b"")]) == step(1, b"old")

    with fs.transaction:
        fs.pipe(step(1, b"new"))
    assert fs.cat([*step(1, b"")]) == step(1, b"new")
