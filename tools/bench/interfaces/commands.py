"""The `quarry` command. The rival of a large file is `cp` with a sync, and that of a tree MinIO with a client in this
process, which thus pays for no start."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from harness.quarry import NAMESPACE

from .rig import SMALL_BYTES, Rig, run, uncache, write_synced

FILES = 2000
FOLDERS = 20


def commands(rig: Rig) -> None:
    name = rig.new_name()
    folder = rig.folder / name
    folder.mkdir()
    _large_file(rig, folder, f"quarry://{NAMESPACE}/{name}")
    _tree(rig, folder, name)
    rig.remove(name)
    shutil.rmtree(folder)


def _command(folder: Path, *words: str) -> Callable[[], bytes]:
    return lambda: run(*words, folder=folder)


def _large_file(rig: Rig, folder: Path, url: str) -> None:
    def copy(source: str, target: str) -> Callable[[], bytes]:
        return _command(folder, "sh", "-c", f"cp --reflink=never {source} {target} && sync --data {target}")

    write_synced(folder / "file", rig.source)
    rig.compare("command/up", _command(folder, "quarry", "cp", "file", f"{url}/file"), copy("file", "stored"))
    uncache(folder / "stored")
    rig.compare("command/down", _command(folder, "quarry", "cp", f"{url}/file", "ours"), copy("stored", "theirs"))
    run("cmp", "file", "ours", folder=folder)
    move = _command(folder, "quarry", "mv", f"{url}/file", f"{url}/moved")
    rig.compare("command/mv", move, _command(folder, "mv", "stored", "moved"))


def _tree(rig: Rig, folder: Path, name: str) -> None:
    minio, prefix, url = rig.minio, f"{name}/tree/", f"quarry://{NAMESPACE}/{name}/tree"
    paths = {f"{prefix}{at % FOLDERS}/{at}": folder / f"tree/{at % FOLDERS}/{at}" for at in range(FILES)}
    for path in paths.values():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(SMALL_BYTES))
    os.sync()

    def upload() -> None:
        minio.each(lambda key: minio.put(key, paths[key].read_bytes()), paths)

    def download(key: str) -> None:
        path = folder / "theirs-tree" / key.removeprefix(prefix)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_synced(path, minio.get(key))

    def list_and_read() -> None:
        for key in minio.keys(prefix):
            paths[key].read_bytes()

    rig.compare("command/tree-up", _command(folder, "quarry", "cp", "-r", "tree", url.removesuffix("tree")), upload)
    copy_down = _command(folder, "quarry", "cp", "-r", url, "ours-tree")
    rig.compare("command/tree-down", copy_down, lambda: minio.each(download, minio.keys(prefix)))
    run("diff", "--recursive", "tree", "ours-tree", folder=folder)
    rig.compare("command/sync", _command(folder, "quarry", "sync", "tree", url), list_and_read)
    rig.compare("command/rm", _command(folder, "quarry", "rm", "-r", url), lambda: minio.delete_prefix(prefix))
