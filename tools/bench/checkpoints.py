"""Times saves and loads of a PyTorch checkpoint: Quarry, stock DCP on a local disk, and s3torchconnector on MinIO.

The contenders take turns on one disk, and each cell is the median of the rounds. All fsync, and none loads from the
page cache. Quarry does not upload meanwhile. Needs the packages of the tests, and root or user namespaces: the
benchmark runs in a network with only loopback.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from harness.command_line import output_file
from harness.quarry import start_from_package

sys.path += [str(Path(__file__).resolve().parents[2] / "client/python" / it) for it in ("tests", "tests/checkpoints")]

from members import Members
from ranks import Group
from stores import CONTAINER, Store
from support import MIB, ROOT

RANKS = 4
TENSORS = 32
"""Of 2 GiB, each has 64 MiB, and each rank's part 16 MiB."""
LOCAL, S3 = "stock DCP, local disk", "s3torchconnector, MinIO"
QUARRY = {"Quarry, one copy": 1, "Quarry, two copies": 2}

_state: dict[str, Any] = {}


def prepare(total_bytes: int, is_replicated: bool) -> None:
    """Gives this rank random tensors."""
    import torch
    from torch.distributed.tensor import DTensor, Shard

    mesh = torch.distributed.init_device_mesh("cpu", (RANKS,))
    torch.manual_seed(0 if is_replicated else torch.distributed.get_rank())
    _state.clear()
    block = torch.randint(1 << 62, (total_bytes // (1 if is_replicated else RANKS) // TENSORS // 8,))
    for number in range(TENSORS):
        _state[f"tensor-{number}"] = (
            block + number if is_replicated else DTensor.from_local(block + number, mesh, [Shard(0)])
        )


def storage(name: str, place: Any, folder: str, is_save: bool) -> Any:
    import torch.distributed.checkpoint as dcp

    from quarry_store.dcp import QuarryReader, QuarryWriter

    if name in QUARRY:
        return (QuarryWriter if is_save else QuarryReader)(place, folder)
    if name == LOCAL:
        return (dcp.FileSystemWriter if is_save else dcp.FileSystemReader)(place / folder)
    from s3torchconnector import S3ClientConfig
    from s3torchconnector.dcp import S3StorageReader, S3StorageWriter

    kind = S3StorageWriter if is_save else S3StorageReader
    result = kind("us-east-1", f"s3://{CONTAINER}/{folder}", s3client_config=S3ClientConfig(force_path_style=True))
    # Its DCP classes have no parameter for the endpoint. The client connects at its first request.
    result.fs._client._endpoint = place
    return result


def timed(name: str, place: Any, folder: str, is_save: bool) -> float:
    """Returns the seconds for which this rank blocks. A load is verified afterwards."""
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp

    tensors = [getattr(tensor, "_local_tensor", tensor) for tensor in _state.values()]
    sums = [int(tensor.sum()) for tensor in tensors]
    for tensor in () if is_save else tensors:
        tensor.zero_()
    chosen = storage(name, place, folder, is_save)
    dist.barrier()
    began = time.perf_counter()
    if is_save:
        dcp.save(_state, storage_writer=chosen)
    else:
        dcp.load(_state, storage_reader=chosen)
    seconds = time.perf_counter() - began
    assert [int(tensor.sum()) for tensor in tensors] == sums, f"{name} loaded other bytes"
    return seconds


def drop_from_page_cache(folder: Path) -> None:
    for path in filter(Path.is_file, folder.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(cleanup: ExitStack, disk: Path, total_bytes: int, rounds: int) -> list[dict[str, Any]]:
    for name in ("minio", "local"):
        (disk / name).mkdir()
    minio = Store(cleanup, "minio", disk / "minio")
    cluster = start_from_package(cleanup, disk / "quarry")
    client = cleanup.enter_context(cluster.connect(timeout=60))
    places: dict[str, Any] = {LOCAL: disk / "local", S3: minio.endpoint}
    places |= {name: client.create_objects(f"copies-{n}", origin=None, copies=n) for name, n in QUARRY.items()}
    group = cleanup.enter_context(Group(RANKS, joined=True, **minio.environment))

    seconds: defaultdict[tuple[str, bool], list[float]] = defaultdict(list)
    # The first, small round makes the connections.
    for number, size in enumerate([min(total_bytes, 64 * MIB), *[total_bytes] * rounds]):
        group.run(prepare, size, False)
        for name, place in places.items():
            for is_save in (True, False):
                seconds[name, is_save].append(max(group.run(timed, name, place, f"round-{number}", is_save)))
                if is_save and name not in QUARRY:
                    drop_from_page_cache(place if name == LOCAL else disk / "minio/drive" / CONTAINER)
        shutil.rmtree(disk / f"local/round-{number}")

    rows = []
    print(f"| {total_bytes // MIB} MiB from {RANKS} ranks | save, s | load, s |\n| --- | ---: | ---: |")
    for name in places:
        save, load = (median(seconds[name, is_save][1:]) for is_save in (True, False))
        print(f"| {name} | {save:.2f} | {load:.2f} |")
        rows += [{"case": f"{name}/{what}", "value": it, "unit": "s"} for what, it in (("save", save), ("load", load))]

    name, members = list(QUARRY)[-1], Members(cleanup, cluster, {})
    group.run(prepare, total_bytes // RANKS, True)
    group.run(timed, name, places[name], "replicated", True)
    before = members.disk_bytes_read()
    load = max(group.run(timed, name, places[name], "replicated", False))
    reads = (members.disk_bytes_read() - before) / (total_bytes // RANKS)
    print(
        f"\n{RANKS} ranks load the same {total_bytes // RANKS // MIB} MiB in {load:.2f} s, with {reads:.2f} disk reads."
    )
    return [*rows, {"case": "replicated/disk-reads", "value": reads, "unit": "x"}]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=2048, help="the size of the checkpoint; default: 2048")
    parser.add_argument("--rounds", type=int, choices=range(1, 6), metavar="1..5", default=2)
    parser.add_argument("--dir", type=Path, help="a folder on the disk to measure; default: the temporary folder")
    parser.add_argument("--out", type=output_file, help="a JSON file to write")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.mib < 4:
        parser.error("--mib must be at least 4")
    if not arguments.isolated:
        subprocess.run([ROOT / "tools/dev/emulators", "install", "stores"], check=True)
        unshare = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        os.execvp("unshare", [*unshare, sys.executable, *sys.argv, "--isolated"])
    with ExitStack() as cleanup:
        disk = Path(cleanup.enter_context(TemporaryDirectory(prefix="quarry-bench-", dir=arguments.dir)))
        rows = measure(cleanup, disk.absolute(), arguments.mib * MIB, arguments.rounds)
    if arguments.out:
        arguments.out.write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    main()
