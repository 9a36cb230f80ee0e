"""fsspec and PyTorch's distributed checkpoints. pyarrow's file system is MinIO's client for Parquet and checkpoints."""

import io
import shutil
import warnings
from functools import partial
from typing import Any

from calls.s3 import REGION
from harness.quarry import NAMESPACE
from quarry_store import Run

from .rig import KIB, MIB, Rig, small_items, uncache

FILES = 1000
COLUMNS = 32
ROWS_PER_GROUP = 1 << 14
READ_BUFFER_BYTES = 4 * MIB
# The number and size of the tensors, and the rivals.
CHECKPOINTS = {
    "16KiB": (5000, 16 * KIB, ["files"]),
    "1MiB": (256, MIB, ["files", "minio"]),
    "32MiB": (8, 32 * MIB, ["files", "minio"]),
}


def _quarry_files() -> Any:
    import fsspec

    return fsspec.filesystem("quarry")


def _minio_files(rig: Rig) -> Any:
    from pyarrow.fs import S3FileSystem

    endpoint, access_key, secret_key = rig.minio.login
    return S3FileSystem(endpoint_override=endpoint, access_key=access_key, secret_key=secret_key, region=REGION)


def parquet(rig: Rig) -> None:
    import pyarrow
    from pyarrow.parquet import read_table, write_table

    name = rig.new_name()
    table = pyarrow.table({f"c{at}": column for at, column in enumerate(rig.source.view("i8").reshape(COLUMNS, -1))})
    sink = pyarrow.BufferOutputStream()
    write_table(table, sink, row_group_size=ROWS_PER_GROUP, use_dictionary=False, compression="none")
    content = sink.getvalue()
    for store in (rig.objects, rig.minio):
        store.put(f"{name}/table", memoryview(content).cast("B"))

    ours, theirs = _quarry_files(), _minio_files(rig)
    for case, columns in [("parquet/column", ["c7"]), ("parquet/all", table.column_names)]:
        read = partial(read_table, f"{NAMESPACE}/{name}/table", columns=columns)
        rig.compare(
            case, partial(read, filesystem=ours), partial(read, filesystem=theirs), table.select(columns).equals
        )
    rig.remove(name)


def small_files(rig: Rig) -> None:
    ours, theirs, name = _quarry_files(), rig.minio, rig.new_name()
    items, folder = small_items(f"{name}/", FILES), f"{NAMESPACE}/{name}"
    paths = {f"{NAMESPACE}/{key}": value for key, value in items.items()}
    rig.compare("fsspec/pipe", lambda: ours.pipe(paths), lambda: theirs.put_many(items))
    rig.compare(
        "fsspec/cat",
        lambda: ours.cat(list(paths)).values(),
        lambda: theirs.get_many(items),
        lambda found: list(found) == list(items.values()),
    )
    rig.compare("fsspec/find", lambda: ours.find(folder), lambda: theirs.keys(f"{name}/"), lambda it: len(it) == FILES)
    rig.compare("fsspec/rm", lambda: ours.rm(folder, recursive=True), lambda: theirs.delete_prefix(f"{name}/"))


def checkpoints(rig: Rig) -> None:
    from fsspec import register_implementation
    from fsspec.implementations.arrow import ArrowFSWrapper

    def open_file(files: Any, path: str, mode: str = "rb", **options: Any) -> Any:
        file = ArrowFSWrapper._open(files, path, mode, **options)
        # Without a buffer, each of the many short reads of `torch.load` would be a request.
        return io.BufferedReader(file, READ_BUFFER_BYTES) if mode == "rb" else file

    members = {
        "_open": open_file,
        "__init__": lambda self: ArrowFSWrapper.__init__(self, _minio_files(rig)),
        "_strip_protocol": staticmethod(lambda path: str(path).removeprefix("minio://")),
    }
    register_implementation("minio", type("MinioFiles", (ArrowFSWrapper,), members), clobber=True)
    with warnings.catch_warnings():
        # PyTorch warns of each call without a process group.
        warnings.simplefilter("ignore", UserWarning)
        for label, (tensors, size, rivals) in CHECKPOINTS.items():
            for rival in rivals:
                _save_and_load(rig, f"{label}-{rival}", tensors, size)


def _save_and_load(rig: Rig, case: str, tensors: int, size: int) -> None:
    import torch
    from torch.distributed.checkpoint import FileSystemReader, FileSystemWriter, load, save
    from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader, FsspecWriter

    from quarry_store.dcp import QuarryReader, QuarryWriter

    name = rig.new_name()
    steps, folder, url = Run(rig.objects, name), rig.folder / name, f"minio://{NAMESPACE}/{name}"
    saved = {f"t{at}": torch.from_numpy(rig.source[at * size :][:size]).clone() for at in range(tensors)}
    loaded = {key: torch.zeros_like(tensor) for key, tensor in saved.items()}
    if case.endswith("files"):
        writer, reader = partial(FileSystemWriter, folder), partial(FileSystemReader, folder)
    else:
        writer, reader = partial(FsspecWriter, url, sync_files=False), partial(FsspecReader, url)

    def has_loaded(_result: object) -> bool:
        are_equal = all(torch.equal(saved[key], tensor) for key, tensor in loaded.items())
        for tensor in loaded.values():
            tensor.zero_()
        return are_equal

    rig.compare(
        f"dcp/save-{case}",
        lambda: save(saved, storage_writer=QuarryWriter(steps, 1)),
        lambda: save(saved, storage_writer=writer()),
    )
    uncache(*folder.glob("*"))
    rig.compare(
        f"dcp/load-{case}",
        lambda: load(loaded, storage_reader=QuarryReader(steps, 1)),
        lambda: load(loaded, storage_reader=reader()),
        has_loaded,
    )
    rig.remove(name)
    shutil.rmtree(folder, ignore_errors=True)
