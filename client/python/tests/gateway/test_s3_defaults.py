"""What S3 clients send and expect by default. `long_tools.py` checks the same with the programs themselves."""

import base64
import hashlib
import socket
import zlib
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from s3_rig import REGION, call, crc32, dial, head, names, new_bucket, own_gateway, read, refused, send, sign, target

from quarry_store import Client, LocalCluster, LocalGateway
from support import MIB, eventually

MANUAL = {"x-quarry-upload": "manual"}
WAIT = {"x-quarry-wait-ms": "120000"}
RCLONE = {"user-agent": "rclone/v1.73.3"}


def md5(data: bytes) -> str:
    return f'"{hashlib.md5(data).hexdigest()}"'


def digest(name: str, data: bytes) -> str:
    return base64.b64encode(hashlib.new(name, data).digest()).decode()


def with_crc32c(text: bytes) -> bytes:
    """All results of one length have the same CRC-32C."""
    crc = 0xFFFFFFFF
    for byte in text:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return text + (crc ^ 0xFFFFFFFF).to_bytes(4, "little")


def test_a_put_or_copy_by_tcp_has_its_md5_as_etag(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    assert s3.put_object(Bucket=bucket, Key="tcp", Body=b"data")["ETag"] == md5(b"data")
    assert send(gateway, "PUT", f"/{bucket}/unix", body=b"data", local=True).headers["etag"].endswith('-1"')
    for key in "tcp", "unix":
        copied = s3.copy_object(Bucket=bucket, Key=f"copy-{key}", CopySource=f"{bucket}/{key}")
        assert copied["CopyObjectResult"]["ETag"] == md5(b"data")
    for listed in s3.list_objects(Bucket=bucket)["Contents"], s3.list_object_versions(Bucket=bucket)["Versions"]:
        assert [entry["Key"] for entry in listed if entry["ETag"] == md5(b"data")] == ["copy-tcp", "copy-unix", "tcp"]


def test_the_etag_of_a_version_stays_valid_beside_the_md5(s3: Any, gateway: LocalGateway, bucket: str) -> None:
    def store(key: str, **options: Any) -> str:
        """Returns the ETag that a gateway of the first release shows."""
        upload = s3.put_object(Bucket=bucket, Key=key, Body=b"data", **options)["ResponseMetadata"]["HTTPHeaders"]
        clock, writer = upload["x-quarry-version"].split("@")
        return f"{clock:0>16}{writer}-1"

    first = store("key")
    assert read(s3, bucket, "key", IfMatch=first) == b"data"
    with refused("304"):
        read(s3, bucket, "key", IfNoneMatch=first)
    second = store("key", IfMatch=first)
    assert call(gateway, "PUT", f"/{bucket}/marker", WAIT | {"x-quarry-after": f"key={second}"}).status == 200
    with refused("PreconditionFailed"):
        s3.delete_object(Bucket=bucket, Key="key", IfMatch=first)
    s3.delete_object(Bucket=bucket, Key="key", IfMatch=second)


def test_a_marker_fails_if_an_md5_names_other_bytes(gateway: LocalGateway, bucket: str) -> None:
    call(gateway, "PUT", f"/{bucket}/part", MANUAL, b"new")
    for key in "part", "missing":
        failed = call(gateway, "PUT", f"/{bucket}/marker", WAIT | {"x-quarry-after": f"{key}={quote(md5(b'old'))}"})
        assert (failed.code, key in failed.headers["x-quarry-detail"]) == ("StoredNotUploaded", True)


def test_a_marker_has_its_names_in_a_header_or_its_body(gateway: LocalGateway, bucket: str) -> None:
    path, key = f"/{bucket}/marker", "p" * 100
    names = urlencode([(key, send(gateway, "PUT", f"/{bucket}/{key}", MANUAL, local=True).headers["etag"])] * 1000)
    assert call(gateway, "PUT", path, MANUAL | {"x-quarry-after": names}).status == 200
    preface, body = MANUAL | {"x-quarry-after-length": str(len(names))}, names.encode() + b"data"
    assert call(gateway, "PUT", path, preface, body[:-5]).code == "InvalidArgument"
    assert call(gateway, "PUT", path, preface | {"content-md5": digest("md5", b"data")}, body).code == "BadDigest"
    stored = call(gateway, "PUT", path, preface | {"content-md5": digest("md5", body)}, body)
    assert (stored.headers["etag"], call(gateway, "GET", path).body) == (md5(b"data"), b"data")
    # A change of its metadata keeps the marker's mode and names.
    itself = {"x-amz-copy-source": path, "x-amz-metadata-directive": "REPLACE"}
    assert call(gateway, "PUT", path, itself).headers["x-quarry-upload-state"] == "manual"
    assert call(gateway, "POST", f"{path}?persist", WAIT).status == 200
    assert call(gateway, "HEAD", f"/{bucket}/{key}").headers["x-quarry-upload-state"] == "uploaded"


def test_a_repeated_put_needs_equal_bytes_and_not_an_equal_crc(gateway: LocalGateway, bucket: str) -> None:
    path, old, new = f"/{bucket}-once", with_crc32c(b"old"), with_crc32c(b"new")
    call(gateway, "PUT", path, {"x-quarry-overwrite": "false"})
    crcs = {call(gateway, "PUT", f"{path}/{it.hex()}", body=it).headers["x-quarry-checksum"] for it in (old, new)}
    assert len(crcs) == 1
    assert [call(gateway, "PUT", f"{path}/{old.hex()}", body=it).status for it in (old, new)] == [200, 409]


def test_rclone_gets_an_md5_of_what_others_have_stored(gateway: LocalGateway, client: Client, bucket: str) -> None:
    def offered(key: str, agent: dict[str, str] = RCLONE) -> str | None:
        return call(gateway, "HEAD", f"/{bucket}/{key}", agent).headers["x-amz-meta-md5chksum"]

    client.objects(bucket).put("native", b"data")
    assert (offered("native"), offered("native", {})) == (digest("md5", b"data"), None)
    call(gateway, "PUT", f"/{bucket}/held", MANUAL | {"x-quarry-ttl-ms": "1"}, b"data")
    eventually(lambda: call(gateway, "HEAD", f"/{bucket}/held").headers["x-quarry-upload-state"] == "expired")
    assert call(gateway, "HEAD", f"/{bucket}/held").headers["etag"] != md5(b"data")
    assert call(gateway, "HEAD", f"/{bucket}/held", RCLONE).status == 404


def test_a_presigned_put_has_its_checksum_and_metadata_in_the_query(
    s3: Any, gateway: LocalGateway, bucket: str
) -> None:
    def presign(query: dict[str, str]) -> str:
        request = AWSRequest("PUT", f"{gateway.endpoint}/{bucket}/key?{urlencode(query, quote_via=quote)}")
        S3SigV4QueryAuth(Credentials(gateway.access_key, gateway.secret_key), "s3", REGION).add_auth(request)
        return target(request.url)

    url = presign({"x-amz-checksum-sha256": digest("sha256", b"good"), "x-amz-meta-run": "a 7"})
    assert send(gateway, "PUT", url, body=b"evil").code == "BadDigest"
    assert send(gateway, "PUT", url + "&x-amz-meta-more=1", body=b"good").code == "SignatureDoesNotMatch"
    assert send(gateway, "PUT", url, body=b"good").status == 200
    assert s3.head_object(Bucket=bucket, Key="key")["Metadata"] == {"run": "a 7"}
    unknown = presign({"x-amz-checksum-crc32": crc32(b""), "x-amz-sdk-checksum-algorithm": "CRC32"})
    assert send(gateway, "PUT", unknown, body=b"any").headers["x-amz-checksum-crc32"] == crc32(b"any")
    assert send(gateway, "PUT", presign({"x-amz-server-side-encryption": "AES256"})).code == "NotImplemented"


def test_headers_may_have_accents_and_odd_dates(gateway: LocalGateway, bucket: str) -> None:
    path, name = f"/{bucket}/key", 'attachment; filename="résumé.pdf"'
    sent = sign(gateway, "PUT", path, {"content-disposition": name, "expires": "0", "x-amz-meta-city": "Köln"})
    for encoding in "utf-8", "latin-1":
        assert send(gateway, "PUT", path, sent, encoding=encoding).status == 200
        found = call(gateway, "GET", path).headers
        assert (found["content-disposition"].encode("latin-1").decode(encoding), found["expires"]) == (name, "0")
        assert found["x-amz-meta-city"] == "=?UTF-8?B?S8O2bG4=?="
        assert send(gateway, "PUT", path, sent | {"x-amz-meta-city": "Kölle"}, encoding=encoding).status == 403
    assert call(gateway, "HEAD", f"{path}?response-expires=-1").headers["expires"] == "-1"
    for condition, status in ("if-modified-since", 200), ("if-unmodified-since", 412):
        assert call(gateway, "GET", path, {condition: "Thu, 1 Jan 2015 00:00:00 GMT"}).status == status
    copy = {"x-amz-copy-source": path, "x-amz-object-annotation-directive": "EXCLUDE"}
    assert call(gateway, "PUT", f"/{bucket}/copy", copy).status == 200


def test_a_checksum_is_stored_with_its_type(s3: Any, bucket: str) -> None:
    where, wanted = {"Bucket": bucket, "Key": "key"}, ["ETag", "Checksum", "ObjectSize", "ObjectParts"]
    whole = {"ChecksumSHA256": digest("sha256", b"data"), "ChecksumType": "FULL_OBJECT"}
    put = s3.put_object(**where, Body=b"data", ChecksumAlgorithm="SHA256")
    for reply in put, s3.get_object(**where, ChecksumMode="ENABLED"):
        assert whole.items() <= reply.items()
    found = s3.get_object_attributes(**where, ObjectAttributes=wanted)
    assert (f'"{found["ETag"]}"', found["Checksum"], found["ObjectSize"]) == (md5(b"data"), whole, 4)
    assert "ObjectParts" not in found
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["ChecksumAlgorithm"] == ["SHA256"]
    copied = s3.copy_object(Bucket=bucket, Key="copy", CopySource=where, ChecksumAlgorithm="SHA1")
    assert copied["CopyObjectResult"]["ChecksumSHA1"] == digest("sha1", b"data")

    composite = crc32(b"".join(zlib.crc32(piece).to_bytes(4) for piece in (b"da", b"ta"))) + "-2"
    for kind, value in ("COMPOSITE", composite), ("FULL_OBJECT", crc32(b"data")):
        begun = s3.create_multipart_upload(**where, ChecksumAlgorithm="CRC32", ChecksumType=kind)
        upload, parts = where | {"UploadId": begun["UploadId"]}, []
        for number, piece in enumerate([b"da", b"ta"], 1):
            etag = s3.upload_part(**upload, PartNumber=number, Body=piece)["ETag"]
            parts.append({"PartNumber": number, "ETag": etag, "ChecksumCRC32": crc32(piece)})
        stated = {"ChecksumCRC32": value} if kind == "FULL_OBJECT" else {}
        done = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **stated)
        for reply in done, s3.head_object(**where, ChecksumMode="ENABLED"):
            assert (reply["ChecksumCRC32"], reply["ChecksumType"], reply["ETag"][-3:]) == (value, kind, '-1"')
        assert read(s3, bucket, "key") == b"data"
    later = s3.get_object_attributes(**where, ObjectAttributes=wanted, PartNumberMarker=1)["ObjectParts"]
    assert (later["TotalPartsCount"], later["Parts"]) == (
        2,
        [{"PartNumber": 2, "Size": 2, "ChecksumCRC32": crc32(b"ta")}],
    )


def test_puts_and_deletes_take_all_conditions_of_s3(s3: Any, bucket: str) -> None:
    where = {"Bucket": bucket, "Key": "key"}
    s3.put_object(**where, Body=b"1", IfNoneMatch=md5(b"2"))
    s3.put_object(**where, Body=b"2", IfNoneMatch=md5(b"2"), IfMatch=f"{md5(b'0')}, {md5(b'1')}")
    with refused("PreconditionFailed"):
        s3.put_object(**where, Body=b"3", IfNoneMatch=md5(b"2"))
    upload = where | {"UploadId": s3.create_multipart_upload(**where)["UploadId"]}
    parts = {"Parts": [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"3")["ETag"]}]}
    for _repeat in range(2):
        s3.complete_multipart_upload(**upload, MultipartUpload=parts, IfMatch=md5(b"2"))
    time = s3.head_object(**where)["LastModified"]
    for condition in {"IfMatchSize": 2}, {"IfMatchLastModifiedTime": time - timedelta(1)}:
        with refused("PreconditionFailed"):
            s3.delete_object(**where, **condition)
    kept = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "key", "Size": 2}]})
    assert [error["Code"] for error in kept["Errors"]] == ["PreconditionFailed"]
    for _repeat in range(2):
        s3.delete_object(**where, IfMatchSize=1, IfMatchLastModifiedTime=time)
    assert names(s3, bucket) == []


def test_a_bucket_is_emptied_by_the_listing_of_its_versions(s3: Any, bucket: str) -> None:
    for key in "a b", "c/d":
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    pages = s3.get_paginator("list_object_versions").paginate(Bucket=bucket, MaxKeys=1)
    found = list(pages.search("Versions[].{Key: Key, VersionId: VersionId}"))
    assert found == [{"Key": key, "VersionId": "null"} for key in ("a b", "c/d")]
    assert read(s3, bucket, "a b", VersionId="null") == b"x"
    with refused("InvalidArgument"):
        s3.delete_object(Bucket=bucket, Key="a b", VersionId="other")
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": found}, BypassGovernanceRetention=True)
    assert (deleted["Deleted"], names(s3, bucket)) == (found, [])


def test_errors_have_the_codes_of_s3_and_the_id_of_their_request(gateway: LocalGateway, bucket: str) -> None:
    completion = b"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>1</ETag></Part>"
    replies = {
        "NoSuchKey": call(gateway, "GET", f"/{bucket}/key"),
        "NoSuchTagSet": call(gateway, "GET", f"/{bucket}?tagging="),
        "InvalidDigest": call(gateway, "PUT", f"/{bucket}/key", {"content-md5": "YWJj"}),
        "NoSuchUpload": call(
            gateway, "POST", f"/{bucket}/k?uploadId=1", {}, completion + b"</CompleteMultipartUpload>"
        ),
        "SignatureDoesNotMatch": call(replace(gateway, secret_key="wrong"), "GET", "/"),
    }
    for code, reply in replies.items():
        assert (reply.code, f"<RequestId>{reply.headers['x-amz-request-id']}<".encode() in reply.body) == (code, True)
    assert len({reply.headers["x-amz-request-id"] for reply in [*replies.values(), call(gateway, "GET", "/")]}) == 6


def test_a_host_below_the_domain_names_the_bucket(s3: Any, cluster: LocalCluster, bucket: str) -> None:
    with own_gateway(cluster, "--domain=s3.localhost") as own:
        # The rig connects to the loopback address, whatever the name.
        port = urlsplit(own.gateway.endpoint).port
        root, named = (replace(own.gateway, endpoint=f"http://{it}s3.localhost:{port}") for it in ("", f"{bucket}."))
        assert call(named, "PUT", "/key", body=bytes(5 * MIB)).status == 200
        assert call(named, "POST", "/key?persist", WAIT).status == 200
        assert b"<Key>key</Key>" in call(named, "GET", "/?list-type=2").body
        assert call(root, "HEAD", f"/{bucket}/key").status == 200
        other = replace(named, endpoint=named.endpoint.replace(bucket, new_bucket(s3)))
        assert send(other, "GET", "/key", sign(named, "GET", "/key")).code == "SignatureDoesNotMatch"


def test_small_requests_pass_downloads_that_hold_all_buffers(
    cluster: LocalCluster, client: Client, bucket: str
) -> None:
    client.objects(bucket).put("large", bytes(24 * MIB), upload="never")
    path = f"/{bucket}/large"
    with own_gateway(cluster, "--buffers=16MiB") as own, ExitStack() as links:
        stalled, waiting = (links.enter_context(dial(own.gateway)) for _ in range(2))
        request = head(own.gateway, "GET", path, sign(own.gateway, "GET", path))
        stalled.sendall(request)
        assert stalled.recv(12, socket.MSG_WAITALL) == b"HTTP/1.1 200"
        waiting.sendall(request)
        assert call(own.gateway, "PUT", f"/{bucket}/small", body=b"data").status == 200
        assert call(own.gateway, "GET", f"/{bucket}/small").body == b"data"
        assert call(own.gateway, "GET", path, {"range": "bytes=-8"}).body == bytes(8)
        assert call(own.gateway, "GET", f"/{bucket}").status == 200
