"""The gateway, as boto3, pyarrow and plain HTTP see it. `long_tools.py` has the command-line tools."""

import base64
import hashlib
import hmac
import io
import os
import re
import socket
import time
import uuid
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pyarrow
import pyarrow.dataset
import pyarrow.fs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from s3_rig import (
    REGION,
    TIMEOUT,
    call,
    connect,
    crc32,
    dial,
    head,
    keys_file,
    names,
    new_bucket,
    own_gateway,
    quarry,
    read,
    receive,
    refused,
    send,
    sign,
    target,
)

from quarry_store import Client, LocalCluster, LocalGateway
from support import MIB, eventually, payload

NEVER = {"x-quarry-upload": "never"}


def test_a_bucket_is_a_namespace_of_objects(s3: Any, bucket: str, client: Client, cluster: LocalCluster) -> None:
    values = client.create_namespace(uuid.uuid4().hex).name
    listed = [entry["Name"] for entry in s3.list_buckets()["Buckets"]]
    assert (bucket in listed, values in listed) == (True, False)
    with refused("BucketAlreadyExists"):
        s3.create_bucket(Bucket=values)
    with refused("NoSuchBucket"):
        s3.delete_bucket(Bucket=values)
    client.objects(bucket).put("key", b"from Python")
    assert read(s3, bucket, "key") == b"from Python"
    with refused("BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    s3.delete_object(Bucket=bucket, Key="key")
    s3.delete_bucket(Bucket=bucket)
    with refused("404"):
        s3.head_bucket(Bucket=bucket)
    s3.create_bucket(Bucket=bucket)
    (cluster.origin_folder / bucket).mkdir(exist_ok=True)
    (cluster.origin_folder / bucket / "key").write_bytes(b"of the earlier team")
    s3.create_bucket(Bucket=bucket)
    client.delete_namespace(bucket)
    with refused("OriginNotEmpty"):
        s3.create_bucket(Bucket=bucket)


def test_the_first_request_after_a_pause_finds_a_bucket_that_was_replaced(
    gateway: LocalGateway, client: Client, bucket: str
) -> None:
    assert call(gateway, "GET", f"/{bucket}/key").code == "NoSuchKey"
    client.delete_namespace(bucket)
    client.create_objects(bucket).put("key", b"new")
    # The gateway trusts a name for a second.
    time.sleep(1)
    assert call(gateway, "GET", f"/{bucket}/key").status == 200


def test_a_bucket_is_created_again_only_without_options(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="key", Body=b"data")
    assert s3.create_bucket(Bucket=bucket)["Location"] == f"/{bucket}"
    for option in {"x-quarry-overwrite": "true"}, {"x-quarry-copies": "2"}:
        assert call(gateway, "PUT", f"/{bucket}", option).code == "BucketAlreadyOwnedByYou"
    assert read(s3, bucket, "key") == b"data"


def test_an_object_keeps_its_bytes_headers_and_etag(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    data, where = payload("object", 5 * MIB), {"Bucket": bucket, "Key": "a/b"}
    kept = {"ContentType": "a/b", "CacheControl": "no-cache", "ContentEncoding": "br", "Metadata": {"run": "7"}}
    etag = s3.put_object(**where, Body=data, **kept)["ETag"]
    assert etag == f'"{hashlib.md5(data).hexdigest()}"'
    assert call(gateway, "POST", f"/{bucket}/a/b?persist", {"x-quarry-wait-ms": "120000"}).status == 200
    for reply in s3.head_object(**where), s3.get_object(**where):
        assert {name: reply[name] for name in kept} == kept
        assert (reply["ETag"], reply["ContentLength"]) == (etag, len(data))
    assert reply["Body"].read() == data
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["ETag"] == etag
    for text, part in ("4190200-4190300", data[4190200:4190301]), ("-3", data[-3:]), ("5242879-9999999", data[-1:]):
        assert read(s3, bucket, "a/b", Range=f"bytes={text}", IfMatch=etag) == part
    ranged = call(gateway, "HEAD", f"/{bucket}/a/b", {"range": "bytes=1-2"})
    assert (ranged.status, ranged.headers["content-range"]) == (206, f"bytes 1-2/{len(data)}")
    assert s3.get_object(**where, Range="bytes=0-0", ResponseContentType="c/d")["ContentType"] == "c/d"
    for code, options in [
        ("InvalidRange", {"Range": f"bytes={len(data)}-"}),
        ("PreconditionFailed", {"IfMatch": '"other"'}),
        ("304", {"IfNoneMatch": etag}),
        ("304", {"IfModifiedSince": reply["LastModified"]}),
    ]:
        with refused(code):
            s3.get_object(**where, **options)


def test_a_put_overwrites_if_its_condition_holds(s3: Any, bucket: str) -> None:
    where = {"Bucket": bucket, "Key": "key"}
    with refused("NoSuchKey"):
        s3.put_object(**where, Body=b"0", IfMatch="*")
    first = s3.put_object(**where, Body=b"", IfNoneMatch="*")["ETag"]
    assert read(s3, bucket, "key") == read(s3, bucket, "key", Range="bytes=-8") == b""
    s3.put_object(**where, Body=b"2", IfMatch=first)
    for condition in {"IfMatch": first}, {"IfMatch": '"other"'}, {"IfNoneMatch": "*"}:
        with refused("PreconditionFailed"):
            s3.put_object(**where, Body=b"3", **condition)
    reply = s3.get_object(**where, PartNumber=1)
    assert (reply["Body"].read(), reply["ContentRange"], reply["PartsCount"]) == (b"2", "bytes 0-0/1", 1)
    with refused("PreconditionFailed"):
        s3.delete_object(**where, IfMatch=first)
    s3.delete_object(**where, IfMatch=reply["ETag"])
    with refused("NoSuchKey"):
        s3.delete_object(**where, IfMatch="*")


def test_a_create_once_bucket_accepts_only_a_repeat(s3: Any, gateway: LocalGateway) -> None:
    where = {"Bucket": uuid.uuid4().hex, "Key": "key"}
    assert call(gateway, "PUT", f"/{where['Bucket']}", {"x-quarry-overwrite": "false"}).status == 200
    assert s3.put_object(**where, Body=b"same")["ETag"] == s3.put_object(**where, Body=b"same")["ETag"]
    for other in {"Body": b"sane"}, {"Body": b"same", "Metadata": {"a": "b"}}, {"Body": bytes(6 * MIB)}:
        with refused("ObjectExists"):
            s3.put_object(**where, **other)


def test_odd_keys_are_stored_listed_copied_and_deleted(s3: Any, bucket: str) -> None:
    keys = ["a b+c", "d/%41&=?#", "d/e/<f>'\"", "größe/☃"]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode(), Metadata={"a": "b"})
    for key in "a//b", "full/":
        with refused("InvalidArgument"):
            s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    for operation in "list_objects", "list_objects_v2":
        assert names(s3, bucket, operation, MaxKeys=1) == keys
        assert names(s3, bucket, operation, Delimiter="/", MaxKeys=1) == ["a b+c", "d/", "größe/"]
        assert names(s3, bucket, operation, Delimiter="/", Prefix="d/") == ["d/%41&=?#", "d/e/"]
    s3.copy_object(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": keys[1]})
    assert s3.head_object(Bucket=bucket, Key="copy")["Metadata"] == {"a": "b"}
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/copy", MetadataDirective="REPLACE")
    assert (s3.head_object(Bucket=bucket, Key="copy")["Metadata"], read(s3, bucket, "copy")) == ({}, keys[1].encode())
    with refused("PreconditionFailed"):
        s3.copy_object(Bucket=bucket, Key="other", CopySource=f"{bucket}/copy", CopySourceIfMatch='"other"')
    named = [*keys, "copy", "empty/", "missing"]
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in named]})
    assert ([entry["Key"] for entry in deleted["Deleted"]], names(s3, bucket)) == (named, [])


def test_an_empty_folder_is_listed_read_and_deleted_and_native_commands_ignore_it(
    s3: Any, cluster: LocalCluster, gateway: LocalGateway, bucket: str, tmp_path: Path
) -> None:
    etag = s3.put_object(Bucket=bucket, Key="a/empty/", Metadata={"mtime": "1"})["ETag"]
    found = s3.head_object(Bucket=bucket, Key="a/empty/")
    assert (found["ETag"], found["Metadata"], read(s3, bucket, "a/empty/")) == (etag, {"mtime": "1"}, b"")
    assert etag.strip('"') == hashlib.md5(b"").hexdigest()
    with refused("PreconditionFailed"):
        s3.put_object(Bucket=bucket, Key="a/empty/", IfNoneMatch="*")
    for key in "a/", "a/", "a/file", "b/", "c/":
        s3.put_object(Bucket=bucket, Key=key)
    assert names(s3, bucket, MaxKeys=1) == ["a/", "a/empty/", "a/file", "b/", "c/"]
    assert names(s3, bucket, Delimiter="/", Prefix="a/", MaxKeys=1) == ["a/", "a/empty/", "a/file"]
    by_go = call(gateway, "GET", f"/{bucket}?list-type=2", {"user-agent": "Go-http-client/1.1"})
    assert re.findall(rb"<Key>(.*?)<", by_go.body) == [b"a/file"]

    native = f"--cluster={cluster.file}"
    quarry("cp", "-r", native, f"quarry://{bucket}/a", tmp_path)
    assert [path.name for path in (tmp_path / "a").iterdir()] == ["file"]
    quarry("rm", "-r", native, f"quarry://{bucket}/a", f"quarry://{bucket}/b/")
    assert names(s3, bucket) == ["c/"]
    with refused("BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    s3.delete_object(Bucket=bucket, Key="c/")
    s3.delete_bucket(Bucket=bucket)


def test_1500_keys_of_the_cluster_and_its_origin_come_in_pages(s3: Any, cluster: LocalCluster, bucket: str) -> None:
    keys = [f"{number // 700}/{number:04}" for number in range(1500)]
    for number, key in enumerate(keys):
        if number % 333 == 0:
            s3.put_object(Bucket=bucket, Key=key)
        else:
            (cluster.origin_folder / bucket / key).parent.mkdir(parents=True, exist_ok=True)
            (cluster.origin_folder / bucket / key).touch()
    first = s3.list_objects_v2(Bucket=bucket, MaxKeys=5000)
    assert (first["KeyCount"], first["IsTruncated"]) == (1000, True)
    assert first["Contents"][1]["ETag"] == s3.head_object(Bucket=bucket, Key=keys[1])["ETag"]
    assert names(s3, bucket) == names(s3, bucket, "list_objects") == keys
    assert names(s3, bucket, Delimiter="/") == ["0/", "1/", "2/"]
    assert names(s3, bucket, StartAfter="2/") == keys[1400:]


def test_transfers_use_parts(s3: Any, bucket: str) -> None:
    data, into = payload("transfer", 9 * MIB), io.BytesIO()
    s3.upload_fileobj(io.BytesIO(data), bucket, "key")
    s3.copy({"Bucket": bucket, "Key": "key"}, bucket, "copy")
    s3.download_fileobj(bucket, "copy", into)
    assert into.getvalue() == data


@pytest.mark.parametrize("algorithm", ["CRC32C", "SHA256"])
def test_a_completion_gets_the_attempt_that_it_names(s3: Any, bucket: str, algorithm: str) -> None:
    # Each ends in its own CRC-32C, so both have the same one.
    bodies = b"old" + bytes.fromhex("0401baff"), b"new" + bytes.fromhex("2efc43d7")
    where, field = {"Bucket": bucket, "Key": "key"}, f"Checksum{algorithm}"
    where["UploadId"] = s3.create_multipart_upload(**where, ChecksumAlgorithm=algorithm)["UploadId"]

    def put(body: bytes) -> dict[str, Any]:
        checksum = {"ChecksumCRC32C": "SGdLxw=="} if algorithm == "CRC32C" else {"ChecksumAlgorithm": algorithm}
        reply = s3.upload_part(**where, PartNumber=1, Body=body, **checksum)
        return {"PartNumber": 1, "ETag": reply["ETag"], field: reply[field]}

    old, new, again = put(bodies[0]), put(bodies[1]), put(bodies[1])
    [listed] = s3.list_parts(**where)["Parts"]
    assert new == again == {name: listed[name] for name in new}
    with refused("InvalidPart"):
        s3.complete_multipart_upload(**where, MultipartUpload={"Parts": [old]})
    s3.complete_multipart_upload(**where, MultipartUpload={"Parts": [new]})
    assert read(s3, bucket, "key") == bodies[1]


def test_an_upload_outlives_its_gateway(s3: Any, cluster: LocalCluster, bucket: str) -> None:
    pieces, where = {7: b"last", 2: payload("part", 70_001), 3: b"middle"}, {"Bucket": bucket, "Key": "key"}
    with own_gateway(cluster) as own:
        first = connect(own.gateway)
        where["UploadId"] = first.create_multipart_upload(**where, Metadata={"a": "b"})["UploadId"]
        replies = {number: first.upload_part(**where, PartNumber=number, Body=pieces[number]) for number in (7, 2)}
        stale = first.upload_part(**where, PartNumber=3, Body=b"replaced")
    replies[3] = s3.upload_part(**where, PartNumber=3, Body=pieces[3])
    pages = s3.get_paginator("list_parts").paginate(**where, MaxParts=2)
    assert [(part["PartNumber"], part["Size"]) for part in pages.search("Parts")] == [(2, 70_001), (3, 6), (7, 4)]
    assert [it["UploadId"] for it in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == [where["UploadId"]]

    def complete(replies: dict[int, Any], **options: Any) -> Any:
        parts = [
            {"PartNumber": n, "ETag": it["ETag"], "ChecksumCRC32": it["ChecksumCRC32"]} for n, it in replies.items()
        ]
        return s3.complete_multipart_upload(**where, MultipartUpload={"Parts": parts}, **options)

    with refused("InvalidPartOrder"):
        complete(replies)
    replies, data = dict(sorted(replies.items())), pieces[2] + pieces[3] + pieces[7]
    with refused("InvalidPart"):
        complete(replies | {3: stale})
    with refused("BadDigest"):
        complete(replies, ChecksumCRC32=crc32(b"other"))
    assert complete(replies, ChecksumCRC32=crc32(data))["ETag"] == complete(replies)["ETag"]
    assert (read(s3, bucket, "key"), s3.head_object(Bucket=bucket, Key="key")["Metadata"]) == (data, {"a": "b"})

    where["UploadId"] = s3.create_multipart_upload(Bucket=bucket, Key="key")["UploadId"]
    with refused("PreconditionFailed"):
        complete({1: s3.upload_part(**where, PartNumber=1, Body=b"new")}, IfNoneMatch="*")
    where["UploadId"] = s3.create_multipart_upload(Bucket=bucket, Key="key")["UploadId"]
    s3.abort_multipart_upload(**where)
    with refused("NoSuchUpload"):
        s3.upload_part(**where, PartNumber=1, Body=b"late")
    assert read(s3, bucket, "key") == data


def test_pyarrow_writes_a_dataset_twice_and_reads_it(gateway: LocalGateway, bucket: str) -> None:
    keys = {"access_key": gateway.access_key, "secret_key": gateway.secret_key}
    timeouts = {"request_timeout": TIMEOUT, "connect_timeout": TIMEOUT}
    store = pyarrow.fs.S3FileSystem(endpoint_override=gateway.endpoint, region=REGION, **keys, **timeouts)
    options = {"filesystem": store, "format": "parquet"}
    for values in [1, 2, 3], [4, 5, 6]:
        table = pyarrow.table({"day": ["a", "Acme Inc.", "a"], "value": values})
        again = {"partitioning": ["day"], "existing_data_behavior": "delete_matching"}
        pyarrow.dataset.write_dataset(table, f"{bucket}/set", **options, **again)
        assert sorted(pyarrow.dataset.dataset(f"{bucket}/set", **options).to_table()["value"].to_pylist()) == values
    store.create_dir(f"{bucket}/empty")
    assert store.get_file_info(f"{bucket}/empty").type == pyarrow.fs.FileType.Directory
    assert store.get_file_info(pyarrow.fs.FileSelector(f"{bucket}/empty")) == []
    data = payload("arrow", 11 * MIB)
    with store.open_output_stream(f"{bucket}/large") as stream:
        stream.write(data)
    with store.open_input_file(f"{bucket}/large") as file:
        assert file.read_at(100, 10 * MIB - 50) == data[10 * MIB - 50 :][:100]


def test_options_and_persist_travel_in_headers(cluster: LocalCluster, gateway: LocalGateway, bucket: str) -> None:
    wait, origin = {"x-quarry-wait-ms": "120000"}, cluster.origin_folder / bucket
    options = {"x-quarry-upload": "manual", "x-quarry-copies": "1", "x-quarry-ttl-ms": "3600000"}
    shard = call(gateway, "PUT", f"/{bucket}/shard", options, b"123456789").headers
    assert [shard[f"x-quarry-{name}"] for name in ("upload-state", "copies", "checksum")] == ["manual", "1", "e3069283"]
    assert int(shard["x-quarry-hold-left-ms"]) > 0
    marker = {"x-quarry-upload": "manual", "x-quarry-after": f"shard={quote(shard['etag'])}"}
    assert call(gateway, "PUT", f"/{bucket}/marker", marker).status == 200
    assert call(gateway, "POST", f"/{bucket}/marker?persist", wait).headers["x-quarry-upload-state"] == "uploaded"
    assert (origin / "shard").read_bytes() == b"123456789"
    assert call(gateway, "PUT", f"/{bucket}/waited", wait, b"x").headers["x-quarry-upload-state"] == "uploaded"
    assert call(gateway, "PUT", f"/{bucket}/never", NEVER).status == 200
    failed = call(gateway, "POST", f"/{bucket}/never?persist")
    assert (failed.code, failed.headers["x-quarry-upload-state"]) == ("NotUploaded", "never")
    assert call(gateway, "POST", f"/{bucket}/missing?persist").code == "NoSuchKey"
    assert call(gateway, "DELETE", f"/{bucket}/missing").headers["x-quarry-deletion"] == "not-found"
    assert call(gateway, "PUT", f"/{bucket}/key", {"x-quarry-copies": "4"}).code == "InvalidArgument"
    assert b"ttl must be" in call(gateway, "PUT", f"/{bucket}/key", {"x-quarry-ttl-ms": "0"}).body


def test_the_socket_takes_a_file_and_needs_no_key(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    assert os.stat(gateway.socket).st_mode & 0o777 == 0o600
    data, path = payload("host", 5 * MIB), f"/{bucket}/key"
    window = NEVER | {"x-quarry-host-offset": "7", "x-quarry-host-length": str(len(data) - 9)}
    with open(os.memfd_create("test"), "wb", buffering=0) as file:
        file.write(data)
        one = (file.fileno(),)
        for headers, files in (window, ()), (window, one * 3), (window | {"x-quarry-host-offset": "10"}, one):
            assert send(gateway, "PUT", path, headers, local=True, files=files).code == "InvalidArgument"
        assert call(gateway, "PUT", path, window).code == "InvalidArgument"
        assert send(gateway, "PUT", path, window, local=True, files=one).status == 200
    assert read(s3, bucket, "key") == data[7:-2]
    with dial(gateway, local=True) as link:
        link.sendall(head(gateway, "PUT", path, {"transfer-encoding": "chunked"}) + b"2\r\nab\r\n0\r\n\r\n")
        assert receive(link).status == 200
    assert send(gateway, "GET", path, local=True).body == b"ab"


def test_a_body_that_fails_a_check_is_not_stored(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    path, sha256 = f"/{bucket}/key", {"x-amz-content-sha256": hashlib.sha256(b"good").hexdigest()}
    chunked = {
        "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "x-amz-decoded-content-length": "4",
        "x-amz-trailer": "x-amz-checksum-crc32",
    }
    trailer = f"0\r\nx-amz-checksum-crc32:{crc32(b'good')}\r\n\r\n".encode()
    md5 = {"content-md5": base64.b64encode(hashlib.md5(b"good").digest()).decode()}
    for headers, body, code in [
        (md5, b"evil", "BadDigest"),
        ({"x-amz-checksum-crc32": crc32(b"good")}, b"", "BadDigest"),
        (sha256, b"evil", "XAmzContentSHA256Mismatch"),
        (chunked, b"4\r\nevil\r\n" + trailer, "BadDigest"),
        (chunked, b"4\r\ngood\r\n", "IncompleteBody"),
        (chunked, b"4\r\ngood\r\n0\r\n\r\n", "IncompleteBody"),
        (chunked | {"x-amz-decoded-content-length": "5"}, b"4\r\ngood\r\n" + trailer, "IncompleteBody"),
    ]:
        assert call(gateway, "PUT", path, headers, body).code == code, body
    assert send(gateway, "PUT", path, sha256, b"evil", local=True).code == "XAmzContentSHA256Mismatch"
    assert names(s3, bucket) == []
    assert call(gateway, "PUT", path, chunked, b"4\r\ngood\r\n" + trailer).status == 200
    document = b"<Delete><Object><Key>key</Key></Object></Delete>"
    assert call(gateway, "POST", f"/{bucket}?delete", md5, document).code == "BadDigest"
    assert read(s3, bucket, "key") == b"good"


def test_a_put_needs_no_length_and_is_still_verified(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    def put(key: str, headers: dict[str, str], body: bytes, signer: LocalGateway = gateway) -> str | None:
        path = f"/{bucket}/{key}"
        start = head(gateway, "PUT", path, sign(signer, "PUT", path, headers) | {"transfer-encoding": "chunked"})
        with dial(gateway) as link:
            link.sendall(start + b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"0\r\n\r\n")
            return receive(link).code

    framed = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-trailer": "x-amz-checksum-crc32"}
    forms = [
        ({"x-amz-checksum-crc32": crc32(b"good")}, b"good", "BadDigest"),
        ({"x-amz-content-sha256": hashlib.sha256(b"good").hexdigest()}, b"good", "XAmzContentSHA256Mismatch"),
        (framed, f"4\r\ngood\r\n0\r\nx-amz-checksum-crc32:{crc32(b'good')}\r\n\r\n".encode(), "BadDigest"),
    ]
    upload = s3.create_multipart_upload(Bucket=bucket, Key="parts")["UploadId"]
    for number, (headers, body, code) in enumerate(forms, 1):
        for key in str(number), f"parts?partNumber={number}&uploadId={upload}":
            assert put(key, headers, body) is None
            assert put(key, headers, body.replace(b"good", b"evil")) == code
            assert put(key, headers, body, replace(gateway, secret_key="wrong")) == "SignatureDoesNotMatch"
        assert read(s3, bucket, str(number)) == b"good"
    assert [it["Size"] for it in s3.list_parts(Bucket=bucket, Key="parts", UploadId=upload)["Parts"]] == [4] * 3
    assert [put("empty", {}, b""), put("dir/", {}, b""), put("full/", {}, b"x")] == [None, None, "InvalidArgument"]
    assert names(s3, bucket) == ["1", "2", "3", "dir/", "empty"]


@pytest.mark.parametrize("length", [{"x-amz-decoded-content-length": "8"}, {}])
def test_signed_chunks_are_verified_and_limited(
    length: dict[str, str], s3: Any, gateway: LocalGateway, bucket: str
) -> None:
    path, kind = f"/{bucket}/key", {"x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"}
    headers = sign(gateway, "PUT", path, kind | length)
    date, signature, body = headers["X-Amz-Date"], headers["Authorization"][-64:], b""
    scope, key = [date[:8], REGION, "s3", "aws4_request"], f"AWS4{gateway.secret_key}".encode()
    for part in scope:
        key = hmac.digest(key, part.encode(), "sha256")
    for chunk in b"good", b"rest", b"":
        digests = [hashlib.sha256(it).hexdigest() for it in (b"", chunk)]
        text = "\n".join(["AWS4-HMAC-SHA256-PAYLOAD", date, "/".join(scope), signature, *digests])
        signature = hmac.digest(key, text.encode(), "sha256").hex()
        body += f"{len(chunk):x};chunk-signature={signature}\r\n".encode() + chunk + b"\r\n"
    assert send(gateway, "PUT", path, headers, body).status == 200
    assert send(gateway, "PUT", path, headers, body.replace(b"rest", b"evil")).code == "SignatureDoesNotMatch"
    assert send(gateway, "PUT", path, headers, b"80000" + body).code == "EntityTooLarge"
    first, last = body[: body.index(b"good") + 6], body[body.rindex(b"0;") :]
    for end, code in (b"", "IncompleteBody"), (last, "SignatureDoesNotMatch"), (last[:-2], "SignatureDoesNotMatch"):
        assert send(gateway, "PUT", path, headers, first + end).code == code
    assert read(s3, bucket, "key") == b"goodrest"


def test_a_presigned_url_allows_only_what_was_signed(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    where = {"Bucket": bucket, "Key": "a b"}
    s3.put_object(Bucket=bucket, Key="secret", Body=b"secret")
    put, get = (target(s3.generate_presigned_url(name, where)) for name in ("put_object", "get_object"))
    assert send(gateway, "PUT", put, body=b"mine").status == 200
    for added in {"x-amz-copy-source": f"{bucket}/secret"}, NEVER:
        assert send(gateway, "PUT", put, added).code == "AccessDenied"
        assert send(gateway, "PUT", f"/{bucket}/a%20b", sign(gateway, "PUT", f"/{bucket}/a%20b") | added).status == 403
    assert send(gateway, "GET", get).body == b"mine"
    for path, code in [
        (get.replace("a%20b", "secret"), "SignatureDoesNotMatch"),
        (f"/{bucket}/secret", "AccessDenied"),
        (target(s3.generate_presigned_url("get_object", where, 604801)), "AuthorizationQueryParametersError"),
        (target(connect(gateway, signature="s3").generate_presigned_url("get_object", where)), "InvalidRequest"),
    ]:
        assert send(gateway, "GET", path).code == code


def test_a_key_has_its_role_and_namespaces_until_it_is_revoked(s3: Any, cluster: LocalCluster, bucket: str) -> None:
    assert cluster.gateway
    keys, other = f"--keys={keys_file(cluster)}", new_bucket(s3)
    s3.put_object(Bucket=other, Key="key", Body=b"secret")
    made = {}
    for role in "reader", "writer":
        key = quarry("access-key", "create", keys, "--name=test", f"--role={role}", f"--namespace={bucket}")
        made[role] = replace(cluster.gateway, access_key=key["access_key"], secret_key=key["secret_key"])
    reader, writer = made["reader"], made["writer"]
    assert call(writer, "PUT", f"/{bucket}/key", body=b"x").status == 200
    assert call(reader, "GET", f"/{bucket}/key").body == b"x"
    assert re.findall(rb"<Name>(\w+)", call(reader, "GET", "/").body) == [bucket.encode()]
    for denied in [
        call(reader, "PUT", f"/{bucket}/key"),
        call(reader, "DELETE", f"/{bucket}/key"),
        call(reader, "POST", f"/{bucket}/key?persist"),
        call(writer, "DELETE", f"/{bucket}"),
        call(writer, "PUT", "/new-bucket"),
        call(writer, "GET", f"/{other}/key"),
        call(writer, "POST", f"/{other}/key?persist"),
        call(writer, "PUT", f"/{bucket}/copy", {"x-amz-copy-source": f"{other}/key"}),
        call(writer, "PUT", f"/{bucket}/copy?partNumber=1&uploadId=1", {"x-amz-copy-source": f"{other}/key"}),
    ]:
        assert denied.code == "AccessDenied"
    foreign = cluster.origin_folder / bucket / "foreign"
    foreign.parent.mkdir(exist_ok=True)
    foreign.touch()
    assert (call(writer, "DELETE", f"/{bucket}/foreign").code, foreign.exists()) == ("OnlyInOrigin", True)
    s3.delete_object(Bucket=bucket, Key="foreign")
    eventually(lambda: not foreign.exists())
    assert reader.secret_key not in str(quarry("access-key", "list", keys))
    quarry("access-key", "revoke", keys, reader.access_key)
    assert call(reader, "GET", f"/{bucket}/key").code == "InvalidAccessKeyId"
    assert call(replace(writer, secret_key="wrong"), "GET", f"/{bucket}/key").code == "SignatureDoesNotMatch"


def test_no_key_works_while_their_file_is_missing(cluster: LocalCluster, gateway: LocalGateway) -> None:
    keys, away = keys_file(cluster), keys_file(cluster).with_suffix(".away")
    keys.rename(away)
    try:
        assert call(gateway, "GET", "/").code == "ServiceUnavailable"
    finally:
        away.rename(keys)
    assert call(gateway, "GET", "/").status == 200


def test_the_socket_has_the_role_that_the_gateway_gives_it(s3: Any, cluster: LocalCluster, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="key", Body=b"x")
    with own_gateway(cluster, f"--socket={cluster.file.parent / 'reader'}", "--socket-role=reader") as own:
        assert send(own.gateway, "GET", f"/{bucket}/key", local=True).body == b"x"
        assert send(own.gateway, "PUT", f"/{bucket}/key", local=True).code == "AccessDenied"


def test_what_is_unsupported_or_oversized_is_refused(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    with refused("NotImplemented"):
        s3.put_object(Bucket=bucket, Key="key", ServerSideEncryption="AES256")
    with refused("NotImplemented"):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    assert call(gateway, "DELETE", f"/{bucket}?unknown").code == "NotImplemented"
    assert send(gateway, "POST", f"/{bucket}", {"content-type": "multipart/form-data; boundary=a"}).status == 501
    assert send(gateway, "GET", "/", {"padding": "a" * 250_000}).status == 431
    for method, path, code in ("POST", "?delete", "MaxMessageLengthExceeded"), ("PUT", "/key", "EntityTooLarge"):
        assert call(gateway, method, f"/{bucket}{path}", {"content-length": str(1 << 41)}).code == code
    assert names(s3, bucket) == []


def test_a_slow_client_is_cut_off(cluster: LocalCluster, bucket: str) -> None:
    with own_gateway(cluster, "--client-timeout=1s") as own:
        path = f"/{bucket}/key"

        def times_out() -> bool:
            # After a stall of this process, the gateway may close the connection before it has the headers.
            with suppress(ConnectionError):
                return call(own.gateway, "PUT", path, {"content-length": "2"}, b"a").code == "RequestTimeout"
            return False

        with dial(own.gateway) as idle:
            eventually(times_out)
            # Unlike S3, the gateway admits a single put of over 5 GiB.
            assert call(own.gateway, "PUT", path, {"content-length": str(6 << 30)}).code != "EntityTooLarge"
            assert idle.recv(1) == b""


def test_excess_connections_are_refused_and_a_stop_waits(s3: Any, cluster: LocalCluster, bucket: str) -> None:
    with own_gateway(cluster, "--connections=1", f"--stop-timeout={TIMEOUT}s") as own, dial(own.gateway) as link:
        admin, path = replace(own.gateway, endpoint=f"http://{own.admin_address}"), f"/{bucket}/key"
        headers = sign(own.gateway, "PUT", path) | {"content-length": "4", "expect": "100-continue"}
        link.sendall(head(own.gateway, "PUT", path, headers))
        assert link.recv(25, socket.MSG_PEEK).startswith(b"HTTP/1.1 100")
        with dial(own.gateway) as excess:
            assert receive(excess).code == "SlowDown"
        assert b'quarry_gateway_connections{listener="tcp"} 1' in send(admin, "GET", "/metrics").body
        own.process.terminate()
        eventually(lambda: send(admin, "GET", "/readyz").status == 503)
        link.sendall(b"late")
        assert receive(link).status == 200
        assert own.process.wait(TIMEOUT) == 0
    assert read(s3, bucket, "key") == b"late"


def test_https_follows_its_certificate_files(cluster: LocalCluster, bucket: str, tmp_path: Path) -> None:
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"

    def issue() -> None:
        secret, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        name = x509.Name.from_rfc4514_string("CN=localhost")
        builder = x509.CertificateBuilder(name, name, secret.public_key(), 1, now - timedelta(1), now + timedelta(1))
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
        certificate.write_bytes(builder.sign(secret, hashes.SHA256()).public_bytes(pem))
        key.write_bytes(secret.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))

    issue()
    with own_gateway(cluster, f"--tls-certificate={certificate}", f"--tls-key={key}") as own:
        gateway, data = (
            replace(own.gateway, endpoint=own.gateway.endpoint.replace("127.0.0.1", "localhost")),
            bytes(MIB),
        )
        # Over HTTPS, boto3 sends unsigned chunks and a trailer.
        connect(gateway, str(certificate)).put_object(Bucket=bucket, Key="key", Body=data)
        issue()
        assert read(connect(gateway, str(certificate)), bucket, "key") == data
