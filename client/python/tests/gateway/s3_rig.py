"""Clients of a gateway, with explicit endpoints and keys, and gateways of a test's own."""

import base64
import http.client
import json
import os
import socket
import subprocess
import uuid
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any
from urllib.parse import urlsplit

import boto3
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from quarry_store import LocalCluster, LocalGateway
from quarry_store._cluster.local import find_command
from support import eventually

TIMEOUT = 120
REGION = "us-east-1"
# No client may find a profile, a proxy or a metadata service.
ISOLATED = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "NO_PROXY": "*",
    "no_proxy": "*",
}


def connect(gateway: LocalGateway, verify: str | None = None, signature: str = "s3v4") -> Any:
    config = Config(signature_version=signature, s3={"addressing_style": "path"}, proxies={}, read_timeout=TIMEOUT)
    keys = {"aws_access_key_id": gateway.access_key, "aws_secret_access_key": gateway.secret_key}
    return boto3.client("s3", REGION, endpoint_url=gateway.endpoint, verify=verify, config=config, **keys)


def new_bucket(s3: Any) -> str:
    name = uuid.uuid4().hex
    s3.create_bucket(Bucket=name)
    return name


def damage(file: Path) -> None:
    """Flips a bit as a failing disk does, without a change of the file's time."""
    before, data = file.stat(), bytearray(file.read_bytes())
    data[0] ^= 1
    file.write_bytes(data)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def read(s3: Any, bucket: str, key: str, **options: Any) -> bytes:
    return s3.get_object(Bucket=bucket, Key=key, **options)["Body"].read()


def names(s3: Any, bucket: str, operation: str = "list_objects_v2", **options: Any) -> list[str]:
    found = []
    for page in s3.get_paginator(operation).paginate(Bucket=bucket, **options):
        keys = [entry["Key"] for entry in page.get("Contents", [])]
        found += sorted(keys + [entry["Prefix"] for entry in page.get("CommonPrefixes", [])])
    return found


def crc32(data: bytes) -> str:
    return base64.b64encode(zlib.crc32(data).to_bytes(4)).decode()


def target(url: str) -> str:
    return urlsplit(url)._replace(scheme="", netloc="").geturl()


@contextmanager
def refused(code: str) -> Iterator[None]:
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"] == code


def quarry(*arguments: object) -> Any:
    command = [find_command(), "--output=json", *map(str, arguments)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=TIMEOUT).stdout)


@dataclass
class Own:
    """A further gateway of the shared cluster."""

    gateway: LocalGateway
    process: subprocess.Popen[bytes]
    admin_address: str


@contextmanager
def own_gateway(cluster: LocalCluster, *flags: object, timeout: int = TIMEOUT) -> Iterator[Own]:
    assert cluster.gateway
    command = [find_command(), "gateway", "--output=json", f"--cluster={cluster.file}", f"--timeout={timeout}s"]
    command += ["--listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0", f"--keys={keys_file(cluster)}", *map(str, flags)]
    with TemporaryFile("a+b") as log, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log) as process:
        try:
            assert process.stdout
            report = json.loads(process.stdout.readline())
            gateway = replace(cluster.gateway, endpoint=report["endpoint"], socket=report["socket"])
            yield Own(gateway, process, report["admin_address"])
        finally:
            process.kill()
            log.seek(0)
            output = log.read().decode(errors="replace")
            print(output)
    assert "panicked at" not in output


def keys_file(cluster: LocalCluster) -> Path:
    return cluster.file.parent / "access-keys.toml"


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def code(self) -> str | None:
        return self.headers["x-quarry-error"]


def sign(gateway: LocalGateway, method: str, path: str, headers: dict[str, str] | None = None) -> dict[str, str]:
    request = AWSRequest(
        method, gateway.endpoint + path, {"x-amz-content-sha256": "UNSIGNED-PAYLOAD"} | (headers or {})
    )
    SigV4Auth(Credentials(gateway.access_key, gateway.secret_key), "s3", REGION).add_auth(request)
    return dict(request.headers)


def head(gateway: LocalGateway, method: str, path: str, headers: dict[str, str], encoding: str = "utf-8") -> bytes:
    lines = [f"{method} {path} HTTP/1.1", f"host: {urlsplit(gateway.endpoint).netloc}"]
    return "\r\n".join([*lines, *(f"{name}: {value}" for name, value in headers.items()), "", ""]).encode(encoding)


def dial(gateway: LocalGateway, local: bool = False) -> socket.socket:
    if not local:
        return socket.create_connection(("127.0.0.1", urlsplit(gateway.endpoint).port or 0), TIMEOUT)
    link = socket.socket(socket.AF_UNIX)
    link.settimeout(TIMEOUT)
    link.connect(gateway.socket)
    return link


def receive(link: socket.socket, method: str = "GET") -> Reply:
    with closing(http.client.HTTPResponse(link, method=method)) as response:
        response.begin()
        return Reply(response.status, response.headers, response.read())


def send(
    gateway: LocalGateway,
    method: str,
    path: str,
    headers: dict[str, str] | None = None,
    body: bytes = b"",
    *,
    local: bool = False,
    files: tuple[int, ...] = (),
    encoding: str = "utf-8",
) -> Reply:
    """Sends a request as it is, by TCP or by the Unix socket."""
    start = head(gateway, method, path, {"content-length": str(len(body))} | (headers or {}), encoding)
    with dial(gateway, local) as link:
        sent = socket.send_fds(link, [start[:1]], files) if files else 0
        link.sendall(start[sent:] + body)
        return receive(link, method)


def call(
    gateway: LocalGateway, method: str, path: str, headers: dict[str, str] | None = None, body: bytes = b""
) -> Reply:
    """Sends a request with all its headers signed."""
    return send(gateway, method, path, sign(gateway, method, path, headers), body)


def expire(gateway: LocalGateway, bucket: str, keys: list[str], data: bytes) -> None:
    """Stores objects and waits until they have expired."""
    paths = [f"/{bucket}/{key}" for key in keys]
    for path in paths:
        assert call(gateway, "PUT", path, {"x-quarry-upload": "manual", "x-quarry-ttl-ms": "1"}, data).status == 200
    eventually(lambda: all(call(gateway, "HEAD", it).headers["x-quarry-upload-state"] == "expired" for it in paths))
