"""Azurite and MinIO on loopback, and plain requests to them that bypass Quarry."""

import fcntl
import hashlib
import hmac
import os
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

from support import ROOT, eventually

LOOPBACK = "127.0.0.1"
CONTAINER = "checkpoints"
_ACCOUNT = "devstoreaccount1"
# Azurite's published key, and a token with all rights that is signed with it.
_AZURE_KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
_AZURE_SAS = (
    "sv=2020-12-06&ss=b&srt=sco&sp=rwdlac&se=2099-01-01T00%3A00%3A00Z"
    "&sig=N5uz2Xeys0I28PmqjyjbsCHaHaD7oWInzBEyCFTa6O8%3D"
)
_KEY_ID, _SECRET = "quarry-test", "quarry-test-secret-access-key"


def reserve_port(cleanup: ExitStack) -> int:
    """Returns a port below the ephemeral range. Local clusters and the Rust tests respect its lock file."""
    locks = Path(tempfile.gettempdir(), f"quarry-ports-{os.getuid()}")
    locks.mkdir(exist_ok=True)
    for port in range(15_000 + os.getpid() % 4_000, 20_000):
        with ExitStack() as attempt, suppress(OSError):
            fcntl.flock(attempt.enter_context((locks / str(port)).open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
            socket.create_server((LOOPBACK, port)).close()
            cleanup.enter_context(attempt.pop_all())
            return port
    raise AssertionError("no port is free")


def start(cleanup: ExitStack, command: list[str], log: Path, **environment: str) -> subprocess.Popen[bytes]:
    """Starts a server that ends with `cleanup`, or with the calling thread."""
    with log.open("ab") as file:
        command = ["setpriv", "--pdeathsig", "KILL", *command]
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=os.environ | environment
        )
    cleanup.enter_context(process)
    cleanup.callback(process.kill)
    return process


class Store:
    """A server, "azurite" or "minio", with one container."""

    def __init__(self, cleanup: ExitStack, kind: str, folder: Path) -> None:
        self._is_azure = kind == "azurite"
        self._port = reserve_port(cleanup)
        self.endpoint = f"http://{LOOPBACK}:{self._port}"
        self.url = f"az://{_ACCOUNT}/{CONTAINER}" if self._is_azure else f"s3://{CONTAINER}"
        command, log = [str(ROOT / "tools/dev/emulators"), kind, str(self._port), str(folder)], folder / "log"
        self.process = start(cleanup, command, log, STORE_KEY_ID=_KEY_ID, STORE_SECRET=_SECRET)

        def listens() -> bool:
            assert self.process.poll() is None, log.read_text()
            return ("successfully listens on" if self._is_azure else "API: http") in log.read_text()

        # The first start installs the server.
        eventually(listens, 600)
        self._send("PUT", "", "restype=container" if self._is_azure else "")

    @property
    def environment(self) -> dict[str, str]:
        """The endpoint and explicit credentials. They leave a client no other source to ask."""
        if self._is_azure:
            return {
                "AZURE_STORAGE_SERVICE_ENDPOINT": f"{self.endpoint}/{_ACCOUNT}",
                "AZURE_STORAGE_ACCOUNT": _ACCOUNT,
                "AZURE_STORAGE_KEY": _AZURE_KEY,
                "AZURE_STORAGE_CONNECTION_STRING": "",
                "AZURE_TOKEN_CREDENTIALS": "EnvironmentCredential",
            }
        return {
            "AWS_ENDPOINT_URL_S3": self.endpoint,
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": _KEY_ID,
            "AWS_SECRET_ACCESS_KEY": _SECRET,
            "AWS_SESSION_TOKEN": "",
            "AWS_PROFILE": "",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def names(self, prefix: str) -> list[str]:
        """The first thousand names that start with `prefix`."""
        query = "comp=list&restype=container" if self._is_azure else "list-type=2"
        listing = ElementTree.fromstring(self._send("GET", "", f"{query}&prefix={quote(prefix, '')}"))
        return [name.text or "" for name in listing.iterfind(".//Blob/Name" if self._is_azure else ".//{*}Key")]

    def get(self, name: str) -> bytes:
        return self._send("GET", name)

    def put(self, name: str, data: bytes) -> None:
        self._send("PUT", name, body=data)

    def set_tier(self, name: str, tier: str) -> None:
        """Moves a blob of Azurite into the archive or out of it."""
        self._send("PUT", name, "comp=tier", tier=tier)

    def _send(self, method: str, name: str, query: str = "", body: bytes = b"", tier: str = "") -> bytes:
        path = quote(f"/{CONTAINER}/{name}".rstrip("/"))
        if self._is_azure:
            path, query = f"/{_ACCOUNT}{path}", f"{_AZURE_SAS}&{query}".rstrip("&")
            headers = {"x-ms-blob-type": "BlockBlob"} if body else {}
            if tier:
                headers["x-ms-access-tier"] = tier
        else:
            headers = self._sign(method, path, query)
        with closing(HTTPConnection(LOOPBACK, self._port, timeout=120)) as connection:
            connection.request(method, f"{path}?{query}".rstrip("?"), body, headers)
            reply = connection.getresponse()
            data = reply.read()
        assert reply.status in (200, 201, 202), f"{method} {name}: {reply.status} {data[:300]!r}"
        return data

    def _sign(self, method: str, path: str, query: str) -> dict[str, str]:
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = {"host": f"{LOOPBACK}:{self._port}", "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now}
        names, values = ";".join(headers), "".join(f"{name}:{value}\n" for name, value in headers.items())
        request = "\n".join([method, path, query, values, names, "UNSIGNED-PAYLOAD"])
        scope = f"{now[:8]}/us-east-1/s3/aws4_request"
        key = f"AWS4{_SECRET}".encode()
        signed = f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        for text in [*scope.split("/"), signed]:
            key = hmac.digest(key, text.encode(), "sha256")
        credential = f"Credential={_KEY_ID}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        return headers | {"authorization": f"AWS4-HMAC-SHA256 {credential}"}
