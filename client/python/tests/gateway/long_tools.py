"""The gateway, as the AWS command line, rclone, s5cmd, s3torchconnector and the JavaScript SDK use it by default.

Only `tools/test-python --s3-tools` runs this file, and installs the programs.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from s3_rig import ISOLATED, REGION, call, damage, expire, names, new_bucket, read

from quarry_store import Client, LocalCluster, LocalGateway
from support import MIB, code_blocks, payload

Run = Callable[..., str]
pytestmark = pytest.mark.timeout(900)

CHECKPOINT = """
import sys, torch
import torch.distributed.checkpoint as dcp
from s3torchconnector import S3ClientConfig
from s3torchconnector.dcp import S3StorageReader, S3StorageWriter

where = {"region": sys.argv[1], "path": sys.argv[2], "s3client_config": S3ClientConfig(force_path_style=True)}
for _ in range(2):
    saved, loaded = {"weight": torch.rand(3 << 20)}, {"weight": torch.zeros(3 << 20)}
    dcp.save(saved, storage_writer=S3StorageWriter(**where))
    dcp.load(loaded, storage_reader=S3StorageReader(**where))
    assert torch.equal(saved["weight"], loaded["weight"])
"""


@pytest.fixture
def run(cluster: LocalCluster, tmp_path: Path) -> Run:
    """Runs a program that knows only the gateway, and returns all its output."""
    gateway = cluster.gateway
    assert gateway
    environment = ISOLATED | {
        "PATH": os.environ["PATH"],
        "NODE_PATH": os.environ["NODE_PATH"],
        "HOME": str(tmp_path),
        "AWS_ACCESS_KEY_ID": gateway.access_key,
        "AWS_SECRET_ACCESS_KEY": gateway.secret_key,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_REGION": REGION,
        "AWS_ENDPOINT_URL": gateway.endpoint,
        "S3_ENDPOINT_URL": gateway.endpoint,
        "QUARRY_GATEWAY_SOCKET": gateway.socket,
        "RCLONE_CONFIG": os.devnull,
        "RCLONE_CONFIG_Q_TYPE": "s3",
        "RCLONE_CONFIG_Q_PROVIDER": "Other",
        "RCLONE_CONFIG_Q_ENDPOINT": gateway.endpoint,
        "RCLONE_CONFIG_Q_ACCESS_KEY_ID": gateway.access_key,
        "RCLONE_CONFIG_Q_SECRET_ACCESS_KEY": gateway.secret_key,
    }

    def run(*command: str, fails: bool = False) -> str:
        done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=600)
        assert (done.returncode != 0) == fails, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


def contents(folder: Path) -> dict[str, bytes]:
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


# Each tool's commands to sync up, to sync down, to move and to remove the bucket. `{}` is the bucket.
TOOLS = {
    "aws": (
        "aws s3 sync --delete --no-progress up s3://{}/in",
        "aws s3 sync s3://{}/in down",
        "aws s3 mv s3://{0}/in/large s3://{0}/in/moved",
        "aws s3 rb --force s3://{}",
    ),
    "rclone": (
        "rclone sync -v --retries=1 --s3-upload-cutoff=10M up q:{}/in",
        "rclone sync --retries=1 q:{}/in down",
        "rclone moveto --retries=1 q:{0}/in/large q:{0}/in/moved",
        "rclone purge --retries=1 q:{}",
    ),
    "s5cmd": (
        "s5cmd sync --delete --part-size=5 up/ s3://{}/in/",
        "s5cmd sync s3://{}/in/* down/",
        "s5cmd mv s3://{0}/in/large s3://{0}/in/moved",
        "s5cmd rm s3://{}/*",
    ),
}


@pytest.mark.parametrize("tool", TOOLS)
def test_a_tool_syncs_changes_and_moves(tool: str, s3: Any, run: Run, tmp_path: Path) -> None:
    bucket, source = new_bucket(s3), tmp_path / "up"
    up, down, move, remove = (command.format(bucket).split() for command in TOOLS[tool])
    sizes = {"large": 17 * MIB, "empty": 0, "changed": 9, "gone": 1, "a b/c+d&e=%41": 2000, "größe/☃": 3}
    for name, size in sizes.items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(payload(name, size))

    def etags() -> dict[str, str]:
        return {entry["Key"]: entry["ETag"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])}

    run(*up)
    first = etags()
    run(*up)
    assert (etags(), len(first)) == (first, len(sizes))
    (source / "changed").write_bytes(b"other bytes")
    (source / "gone").unlink()
    run(*up)
    assert [key for key, etag in etags().items() if first[key] != etag] == ["in/changed"]
    run(*move)
    (source / "large").rename(source / "moved")
    run(*down)
    assert contents(tmp_path / "down") == contents(source)
    run(*remove)
    assert bucket not in [entry["Name"] for entry in s3.list_buckets()["Buckets"]] or not etags()


@pytest.mark.parametrize("command", ["cp --recursive", "mv --recursive", "sync"])
def test_aws_copies_between_buckets(command: str, s3: Any, run: Run) -> None:
    source, goal, files = new_bucket(s3), new_bucket(s3), {"large": payload("large", 9 * MIB), "small": b"data"}
    for key, data in files.items():
        s3.put_object(Bucket=source, Key=key, Body=data, Metadata={"a": "b"}, ContentDisposition="inline")
    run("aws", "s3", *command.split(), f"s3://{source}", f"s3://{goal}")
    assert {key: read(s3, goal, key) for key in names(s3, goal)} == files
    assert s3.head_object(Bucket=goal, Key="small")["Metadata"] == {"a": "b"}
    assert names(s3, source) == ([] if command.startswith("mv") else list(files))


@pytest.mark.parametrize("command", ["sync", "move"])
def test_rclone_notices_a_change_by_its_checksum(
    command: str, s3: Any, client: Client, bucket: str, run: Run, tmp_path: Path
) -> None:
    source, rclone = tmp_path / "up", ["rclone", "--retries=1", "--checksum", "--s3-upload-cutoff=10M"]
    source.mkdir()
    (source / "single").write_bytes(b"old")
    (source / "parts").write_bytes(payload("old", 11 * MIB))
    run(*rclone, "copy", "up", f"q:{bucket}")
    old, new = payload("old", 9 * MIB), payload("new", 9 * MIB)
    client.objects(bucket).put("native", old)
    same = client.objects(bucket).put("same", old)
    files = {"single": b"new", "parts": payload("new", 11 * MIB), "native": new, "same": old}
    for name, data in files.items():
        (source / name).write_bytes(data)
    run(*rclone, command, "up", f"q:{bucket}")
    assert {key: read(s3, bucket, key) for key in files} == files
    assert client.objects(bucket).stat("same").version == same.version


def test_rclone_notices_a_change_of_an_object_without_an_md5(
    s3: Any, client: Client, bucket: str, run: Run, tmp_path: Path
) -> None:
    old, new = payload("old", 9 * MIB), payload("new", 9 * MIB)
    (tmp_path / "up").mkdir()
    for name in "listed", "named":
        client.objects(bucket).put(name, old)
        client.objects(bucket).persist(name)
        (tmp_path / "up" / name).write_bytes(new)
    client.clear_namespace(bucket)
    run("rclone", "--retries=1", "--checksum", "moveto", "up/named", f"q:{bucket}/named")
    run("rclone", "--retries=1", "--checksum", "move", "up", f"q:{bucket}")
    assert read(s3, bucket, "listed") == read(s3, bucket, "named") == new


@pytest.mark.parametrize("flags", ["", "--checksum", "--metadata", "--s3-copy-cutoff=5M --multi-thread-cutoff=5M"])
def test_rclone_copies_an_object_without_an_md5(
    flags: str, s3: Any, cluster: LocalCluster, bucket: str, run: Run, tmp_path: Path
) -> None:
    data, goal = payload("key", 11 * MIB), new_bucket(s3)
    (cluster.origin_folder / bucket / "key").write_bytes(data)
    for source, target in (f"q:{bucket}", "down"), (f"q:{bucket}", f"q:{goal}"), (f"q:{goal}", "again"):
        run("rclone", "--retries=1", *flags.split(), "copy", source, target)
    assert contents(tmp_path / "down") == contents(tmp_path / "again") == {"key": data}


def test_rclone_notices_a_change_after_a_clear(s3: Any, client: Client, bucket: str, run: Run, tmp_path: Path) -> None:
    source, objects = tmp_path / "up", client.objects(bucket)
    source.mkdir()
    for name in "changed", "same":
        (source / name).write_bytes(payload("old", 9 * MIB))
        run("rclone", "copy", f"up/{name}", f"q:{bucket}")
        objects.persist(name)
    client.clear_namespace(bucket)
    same = objects.stat("same")
    (source / "changed").write_bytes(payload("new", 9 * MIB))
    run("rclone", "--retries=1", "--checksum", "move", "up", f"q:{bucket}")
    assert read(s3, bucket, "changed") == payload("new", 9 * MIB)
    assert objects.stat("same").version == same.version


@pytest.mark.parametrize(
    "command",
    [
        "aws s3 cp s3://{}/key down",
        "aws s3 mv s3://{0}/key s3://{0}/moved",
        "rclone --retries=1 --low-level-retries=3 copyto q:{}/key down",
    ],
)
def test_a_tool_fails_on_a_damaged_file(
    command: str, s3: Any, cluster: LocalCluster, client: Client, bucket: str, run: Run, tmp_path: Path
) -> None:
    client.objects(bucket).put("key", payload("key", 12 * MIB))
    client.objects(bucket).persist("key")
    client.clear_namespace(bucket)
    damage(cluster.origin_folder / bucket / "key")
    run(*command.format(bucket).split(), fails=True)
    assert (names(s3, bucket), (tmp_path / "down").exists()) == (["key"], False)


@pytest.mark.parametrize("command", ["aws s3 sync up s3://{}", "rclone --size-only move up/key q:{}"])
def test_a_tool_stores_an_expired_object_again(
    command: str, s3: Any, gateway: LocalGateway, bucket: str, run: Run, tmp_path: Path
) -> None:
    (tmp_path / "up").mkdir()
    (tmp_path / "up/key").write_bytes(b"data")
    expire(gateway, bucket, ["key"], b"data")
    run(*command.format(bucket).split())
    assert read(s3, bucket, "key") == b"data"


def test_the_javascript_sdk_presigns_uploads_and_reads(bucket: str, run: Run) -> None:
    run("node", str(Path(__file__).with_name("javascript.cjs")), bucket)


def test_a_marker_has_100_000_names(gateway: LocalGateway, client: Client, bucket: str) -> None:
    etags = [call(gateway, "PUT", f"/{bucket}/{key}", body=b"data").headers["etag"] for key in range(10)]
    body = "&".join(f"{number % 10}={etags[number % 10]}" for number in range(100_000)).encode()
    options = {"x-quarry-after-length": str(len(body)), "x-quarry-upload": "manual"}
    assert call(gateway, "PUT", f"/{bucket}/marker", options, body).status == 200
    assert len(client.objects(bucket).named_by("marker")) == 100_000


def test_1500_files_are_listed_in_pages_by_every_tool(s3: Any, run: Run, tmp_path: Path) -> None:
    bucket = new_bucket(s3)
    (tmp_path / "up").mkdir()
    for number in range(1500):
        (tmp_path / "up" / f"file-{number}").write_bytes(b"x")
    run("s5cmd", "cp", "up/", f"s3://{bucket}/")
    for command in f"aws s3 ls s3://{bucket}", f"rclone ls q:{bucket}", f"s5cmd ls s3://{bucket}":
        assert run(*command.split()).count("file-") == 1500, command
    run("s5cmd", "rm", f"s3://{bucket}/*")
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


def test_s3torchconnector_saves_a_checkpoint_twice_and_loads_it(s3: Any, run: Run) -> None:
    run(sys.executable, "-c", CHECKPOINT, REGION, f"s3://{new_bucket(s3)}/step-1")


def test_the_manual_stores_and_persists_a_file(cluster: LocalCluster, run: Run, tmp_path: Path) -> None:
    (tmp_path / "model.bin").write_bytes(b"weights")
    run("sh", "-ec", code_blocks("docs/use/s3.md", "sh")[0])
    assert (cluster.origin_folder / "saved/step-1/model.bin").read_bytes() == b"weights"
