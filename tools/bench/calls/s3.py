"""A small S3 client for MinIO and Quarry's gateway. boto3 would take more CPU than either server.

It keeps its connections, and signs headers but no payloads.
"""

import base64
import hashlib
import hmac
import re
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPResponse
from select import select
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

from harness.minio import Login
from harness.quarry import NAMESPACE
from harness.waits import TIMEOUT

THREADS = 16
REGION = "us-east-1"
DELETE_KEYS_MAX = 1000

Item = TypeVar("Item")
Result = TypeVar("Result")


class S3Error(Exception):
    pass


class Bucket:
    """The bucket `NAMESPACE`. Each thread has a connection of its own. Keys must need no escaping."""

    def __init__(self, login: Login) -> None:
        self.login = login
        self._host = login.endpoint.removeprefix("http://").rstrip("/")
        self._threads = ThreadPoolExecutor(THREADS)
        self._own = threading.local()
        self._signing_keys: dict[str, bytes] = {}

    def each(self, call: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """Makes `THREADS` calls at once."""
        return list(self._threads.map(call, items))

    def create(self) -> None:
        self._request("PUT").read()

    def put(self, key: str, data: Any) -> None:
        self._request("PUT", key, body=memoryview(data)).read()

    def put_many(self, items: dict[str, bytes]) -> None:
        self.each(lambda key: self.put(key, items[key]), items)

    def get(self, key: str, part: range | None = None) -> bytes:
        return self._get(key, part).read()

    def get_many(self, keys: Iterable[str]) -> list[bytes]:
        return self.each(self.get, keys)

    def get_into(self, key: str, buffer: Any, part: range | None = None) -> int:
        return self._get(key, part).readinto(memoryview(buffer))

    def copy(self, source: str, key: str) -> None:
        self._checked(self._request("PUT", key, headers={"x-amz-copy-source": f"/{NAMESPACE}/{source}"}))

    def keys(self, prefix: str) -> list[str]:
        keys: list[str] = []
        query = {"list-type": "2", "prefix": prefix}
        while True:
            page = self._checked(self._request("GET", query=query))
            keys += re.findall("<Key>([^<]*)", page)
            if not (token := re.search("<NextContinuationToken>([^<]+)", page)):
                return keys
            query["continuation-token"] = token[1]

    def delete(self, keys: Sequence[str]) -> None:
        for at in range(0, len(keys), DELETE_KEYS_MAX):
            objects = "".join(f"<Object><Key>{key}</Key></Object>" for key in keys[at : at + DELETE_KEYS_MAX])
            body = f"<Delete><Quiet>true</Quiet>{objects}</Delete>".encode()
            digest = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
            self._checked(self._request("POST", query={"delete": ""}, headers=digest, body=body))

    def delete_prefix(self, prefix: str) -> None:
        self.delete(self.keys(prefix))

    def _get(self, key: str, part: range | None) -> HTTPResponse:
        return self._request("GET", key, headers={"range": f"bytes={part.start}-{part.stop - 1}"} if part else None)

    @staticmethod
    def _checked(reply: HTTPResponse) -> str:
        """A copy or a delete may report an error with the status 200."""
        text = reply.read().decode()
        if "<Error>" in text:
            raise S3Error(text)
        return text

    def _request(
        self,
        method: str,
        key: str = "",
        query: dict[str, str] | None = None,
        headers: dict[str, str] | None = None,
        body: bytes | memoryview | None = None,
    ) -> HTTPResponse:
        path = f"/{NAMESPACE}/{key}".rstrip("/")
        arguments = urlencode(sorted((query or {}).items()), quote_via=quote)
        if not hasattr(self._own, "connection"):
            self._own.connection = HTTPConnection(self._host, timeout=TIMEOUT)
        connection: HTTPConnection = self._own.connection
        signed = self._sign(method, path, arguments, headers or {})
        # A server closes a connection that has been idle, which makes it readable. The next request opens a new one.
        if connection.sock and select([connection.sock], [], [], 0)[0]:
            connection.close()
        connection.request(method, f"{path}?{arguments}" if arguments else path, body, signed)
        reply = connection.getresponse()
        if reply.status >= 300:
            raise S3Error(f"{method} {path}: {reply.status} {reply.read()!r}")
        return reply

    def _sign(self, method: str, path: str, arguments: str, headers: dict[str, str]) -> dict[str, str]:
        """Returns all headers of the request, by AWS Signature Version 4."""
        now, payload = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), "UNSIGNED-PAYLOAD"
        headers = headers | {"host": self._host, "x-amz-content-sha256": payload, "x-amz-date": now}
        lines = "".join(f"{name}:{headers[name]}\n" for name in sorted(headers))
        names, scope = ";".join(sorted(headers)), f"{now[:8]}/{REGION}/s3/aws4_request"
        request = hashlib.sha256("\n".join([method, path, arguments, lines, names, payload]).encode()).hexdigest()
        signature = hmac.digest(self._key(scope), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request}".encode(), "sha256")
        credential = f"Credential={self.login.access_key}/{scope}"
        authorization = f"AWS4-HMAC-SHA256 {credential}, SignedHeaders={names}, Signature={signature.hex()}"
        return headers | {"authorization": authorization}

    def _key(self, scope: str) -> bytes:
        if scope not in self._signing_keys:
            key = f"AWS4{self.login.secret_key}".encode()
            for part in scope.split("/"):
                key = hmac.digest(key, part.encode(), "sha256")
            self._signing_keys[scope] = key
        return self._signing_keys[scope]
