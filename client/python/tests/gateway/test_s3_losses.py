"""A tool deletes its source on the gateway's word, so no reply may promise bytes that are not there."""

import base64
import hashlib
import http.client
import io
import shutil
from typing import Any

import pytest
from s3_rig import TIMEOUT, call, damage, expire, names, refused, send

from quarry_store import Client, LocalCluster, LocalGateway
from support import MIB, eventually, payload

WAIT = {"x-quarry-wait-ms": str(1000 * TIMEOUT)}


def test_the_origin_keeps_an_md5_until_its_file_changes(
    s3: Any, cluster: LocalCluster, gateway: LocalGateway, client: Client, bucket: str
) -> None:
    def offered() -> str | None:
        return call(gateway, "HEAD", f"/{bucket}/key", {"user-agent": "rclone/v1"}).headers["x-amz-meta-md5chksum"]

    data = payload("old", 9 * MIB)
    assert call(gateway, "PUT", f"/{bucket}/key", WAIT | {"x-amz-meta-a": "b"}, data).status == 200
    client.clear_namespace(bucket)
    md5 = base64.b64encode(hashlib.md5(data).digest()).decode()
    assert offered() == md5
    [listed] = s3.list_objects_v2(Bucket=bucket)["Contents"]
    found = s3.head_object(Bucket=bucket, Key="key")
    assert (found["ETag"], found["Metadata"]) == (listed["ETag"], {"a": "b"})
    (cluster.origin_folder / bucket / "key").write_bytes(payload("new", 9 * MIB))
    eventually(lambda: offered() not in (None, md5))


@pytest.fixture
def damaged(cluster: LocalCluster, gateway: LocalGateway, client: Client, bucket: str) -> str:
    """The path of an object of 12 MiB that only the origin has, with one wrong byte."""
    assert send(gateway, "PUT", f"/{bucket}/key", WAIT, payload("key", 12 * MIB), local=True).status == 200
    client.clear_namespace(bucket)
    damage(cluster.origin_folder / bucket / "key")
    return f"/{bucket}/key"


def arrives(gateway: LocalGateway, path: str, span: str | None = None) -> bool:
    try:
        return call(gateway, "GET", path, {"range": f"bytes={span}"} if span else {}).status < 300
    except (http.client.IncompleteRead, ConnectionError):
        return False


HALVES = [f"0-{8 * MIB - 1}", f"{8 * MIB}-{12 * MIB - 1}"]


def test_only_the_ranges_with_a_damaged_page_fail(gateway: LocalGateway, damaged: str) -> None:
    spans = [*HALVES, None, "0-", *HALVES]
    assert [arrives(gateway, damaged, span) for span in spans] == [False, True, False, False, False, True]


@pytest.fixture
def damaged_and_old(cluster: LocalCluster, client: Client, bucket: str, damaged: str) -> str:
    """The same without page checksums, as 0.5.0 uploaded it. Its namespace uploads nothing, so no node scans it."""
    shutil.rmtree(cluster.origin_folder / bucket / ".quarry/checksums")
    client.delete_namespace(bucket)
    return f"/{client.create_objects(f'{bucket}-old', origin=f'folder://{bucket}', upload='never').name}/key"


@pytest.mark.parametrize("spans", [HALVES, HALVES[::-1]])
def test_the_last_range_of_an_old_damaged_file_fails_each_time(
    spans: list[str], gateway: LocalGateway, damaged_and_old: str
) -> None:
    assert [arrives(gateway, damaged_and_old, span) for span in [*spans, spans[1]]] == [True, False, False]


def test_a_failed_get_of_an_old_damaged_file_cannot_be_resumed(gateway: LocalGateway, damaged_and_old: str) -> None:
    assert [arrives(gateway, damaged_and_old, span) for span in (None, HALVES[1], "0-")] == [False] * 3


def test_a_damaged_file_is_not_copied(s3: Any, gateway: LocalGateway, bucket: str, damaged: str) -> None:
    path, source = f"/{bucket}/copy", {"x-amz-copy-source": damaged}
    upload = s3.create_multipart_upload(Bucket=bucket, Key="copy")["UploadId"]
    for number, status in (1, 500), (2, 200):
        part = source | {"x-amz-copy-source-range": f"bytes={HALVES[number - 1]}"}
        assert call(gateway, "PUT", f"{path}?partNumber={number}&uploadId={upload}", part).status == status
    assert call(gateway, "PUT", path, source).status == 500
    assert names(s3, bucket) == ["key"]


def test_a_damaged_file_that_is_stored_again_arrives_in_ranges(
    s3: Any, gateway: LocalGateway, client: Client, bucket: str, damaged: str
) -> None:
    assert not arrives(gateway, damaged)
    data, found = payload("key", 12 * MIB), io.BytesIO()
    assert send(gateway, "PUT", damaged, WAIT, data, local=True).status == 200
    client.clear_namespace(bucket)
    s3.download_fileobj(bucket, "key", found)
    assert found.getvalue() == data


def test_an_expired_object_is_missing_except_for_the_go_module(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    expire(gateway, bucket, ["a", "b", "c/d", "f"], b"data")
    s3.put_object(Bucket=bucket, Key="e", Body=b"")
    for operation in "list_objects", "list_objects_v2":
        assert names(s3, bucket, operation, MaxKeys=1) == names(s3, bucket, operation, Delimiter="/") == ["e"]
    assert [it["Key"] for it in s3.list_object_versions(Bucket=bucket)["Versions"]] == ["e"]
    assert [call(gateway, method, f"/{bucket}/a").code for method in ("HEAD", "GET")] == ["NoSuchKey", "ObjectExpired"]
    with refused("NoSuchKey"):
        s3.get_object_attributes(Bucket=bucket, Key="a", ObjectAttributes=["ObjectSize"])
    assert call(gateway, "HEAD", f"/{bucket}/a", {"user-agent": "Go-http-client/1.1"}).status == 200
    with refused("BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    s3.delete_object(Bucket=bucket, Key="e")
    s3.delete_bucket(Bucket=bucket)
