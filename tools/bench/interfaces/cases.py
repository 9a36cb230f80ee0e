"""The cases of `breadth.py`, in the order of its table. A name begins with its group."""

from typing import NamedTuple

RIVALS = {"redis": "Redis", "minio": "MinIO", "files": "local files"}


class Case(NamedTuple):
    label: str
    rival: str = "minio"


def _compiled(language: str) -> dict[str, Case]:
    labels = {
        "put-small": "put 200 objects of 2 KB, one by one",
        "get-small": "get them one by one",
        "put-large": "put 256 MiB",
        "get-large": "get 256 MiB",
        "ranges": "200 ranges of 4 KiB",
    }
    return {f"{language.lower()}/{name}": Case(f"{language}: {label}") for name, label in labels.items()}


CASES = {
    "start/import": Case("Python: start and import", "redis"),
    "start/get": Case("Python: start, connect and get a value", "redis"),
    "start/command": Case("command: get a value", "redis"),
    "values/put": Case("values: put 100,000 of 64 B", "redis"),
    "values/get": Case("values: get 100,000 of 64 B", "redis"),
    "values/list": Case("values: list 100,000", "redis"),
    "values/delete": Case("values: delete 100,000", "redis"),
    "asyncio/put": Case("asyncio: 64 tasks put 4,096 values of 4 KiB", "redis"),
    "asyncio/get": Case("asyncio: 64 tasks get 4,096 values of 4 KiB", "redis"),
    "small/put": Case("objects: put 200 of 2 KB, one by one"),
    "small/get": Case("objects: get 200 of 2 KB one by one, with free memory"),
    "full/get": Case("objects: the same beside a full cache"),
    "restart/get": Case("objects: the same after a restart of both stores"),
    "small/put-many": Case("objects: `put_many` of 2,000 × 2 KB"),
    "small/get-many": Case("objects: `get_many` of 2,000 × 2 KB"),
    "small/list": Case("objects: list 2,000"),
    "small/delete": Case("objects: `delete_prefix` of 2,000"),
    "large/put": Case("objects: put 256 MiB"),
    "large/put-file": Case("objects: put 256 MiB", "files"),
    "large/get": Case("objects: `get` of 256 MiB"),
    "large/get-into": Case("objects: `get_into` of 256 MiB"),
    "large/get-into-file": Case("objects: `get_into` of 256 MiB", "files"),
    "large/pieces": Case("objects: read 256 MiB in pieces of 1 MiB", "files"),
    "large/ranges-4KiB": Case("objects: 200 ranges of 4 KiB"),
    "large/ranges-1MiB": Case("objects: 200 ranges of 1 MiB"),
    "command/up": Case("command: `cp` of 256 MiB into the store", "files"),
    "command/down": Case("command: `cp` of 256 MiB out of it", "files"),
    "command/mv": Case("command: `mv` of 256 MiB", "files"),
    "command/tree-up": Case("command: `cp -r` of 2,000 × 2 KB into the store"),
    "command/tree-down": Case("command: `cp -r` of 2,000 × 2 KB out of it"),
    "command/sync": Case("command: `sync` of 2,000 unchanged files"),
    "command/rm": Case("command: `rm -r` of 2,000"),
    "parquet/column": Case("fsspec: one of 32 columns of a Parquet file of 256 MiB"),
    "parquet/all": Case("fsspec: all columns of that file"),
    "fsspec/pipe": Case("fsspec: `pipe` of 1,000 × 2 KB"),
    "fsspec/cat": Case("fsspec: `cat` of 1,000 × 2 KB"),
    "fsspec/find": Case("fsspec: `find` of 1,000"),
    "fsspec/rm": Case("fsspec: `rm` of 1,000"),
    "gateway/put-large": Case("gateway: put 256 MiB"),
    "gateway/get-large": Case("gateway: get 256 MiB"),
    "gateway/ranges": Case("gateway: get 256 MiB in ranges of 8 MiB"),
    "gateway/copy": Case("gateway: copy 256 MiB"),
    "gateway/put-small": Case("gateway: put 1,000 × 2 KB"),
    "gateway/get-small": Case("gateway: get 1,000 × 2 KB"),
    "gateway/list": Case("gateway: list 1,000"),
    "gateway/delete": Case("gateway: delete 1,000"),
    "dcp/save-16KiB-files": Case("DCP: save 5,000 tensors of 16 KiB", "files"),
    "dcp/load-16KiB-files": Case("DCP: load 5,000 tensors of 16 KiB", "files"),
    **{
        f"dcp/{verb}-{size}-{rival}": Case(f"DCP: {verb} {tensors}", rival)
        for size, tensors in [("1MiB", "256 tensors of 1 MiB"), ("32MiB", "8 tensors of 32 MiB")]
        for verb in ("save", "load")
        for rival in ("files", "minio")
    },
    **_compiled("Go"),
    **_compiled("Rust"),
}
