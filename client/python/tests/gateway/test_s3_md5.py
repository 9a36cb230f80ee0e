"""rclone always gets an MD5: the true one, or a stand-in that matches no other bytes."""

import base64
import hashlib
import re
from dataclasses import replace
from typing import Any

from s3_rig import Own, call, keys_file, own_gateway, quarry, send

from quarry_store import Client, LocalCluster, LocalGateway
from support import MIB, eventually, payload

RCLONE = {"user-agent": "rclone/v1.73.3"}
MD5 = "x-amz-meta-md5chksum"


def md5(data: bytes) -> str:
    return base64.b64encode(hashlib.md5(data).digest()).decode()


def offered(gateway: LocalGateway, path: str, method: str = "HEAD") -> str | None:
    reply = call(gateway, method, path, RCLONE)
    assert reply.status == 200
    return reply.headers[MD5]


def calls(own: Own, name: str) -> int:
    """How many calls of this name the gateway's client has completed."""
    metrics = send(replace(own.gateway, endpoint=f"http://{own.admin_address}"), "GET", "/metrics").body.decode()
    return sum(map(int, re.findall(rf'object_calls_total{{.*call="{name}".*result="ok".*}} (\d+)', metrics)))


def test_a_gateway_stores_the_md5_of_earlier_puts_and_heads_then_read_nothing(own_cluster: LocalCluster) -> None:
    key = quarry("access-key", "create", "--name=test", f"--keys={keys_file(own_cluster)}", "--role=admin")
    own_cluster.gateway = LocalGateway("", "", key["access_key"], key["secret_key"])
    data = payload("native", 9 * MIB)
    with own_cluster.connect() as client:
        version = client.create_objects("models", origin="folder://models").put("native", data).version
        (own_cluster.origin_folder / "models/foreign").write_bytes(b"data")
        reader = own_cluster.file.parent / "md5-reader.pem"
        quarry(
            "keys",
            "client",
            f"--root={reader.with_name('root.key')}",
            "--role=reader",
            "--name=reader",
            f"--out={reader}",
        )
        with own_gateway(own_cluster, f"--credentials={reader}") as cannot_store:
            assert [offered(cannot_store.gateway, "/models/native") for _ in range(2)] == [md5(data)] * 2
            assert (calls(cannot_store, "open_object"), calls(cannot_store, "store_md5")) == (1, 0)
        with own_gateway(own_cluster) as first:
            etag = call(first.gateway, "HEAD", "/models/native").headers["etag"]
            eventually(lambda: calls(first, "store_md5") == 1)
            assert calls(first, "open_object") == 1
        with own_gateway(own_cluster) as second:
            assert offered(second.gateway, "/models/native") == md5(data)
            assert offered(second.gateway, "/models/foreign") not in (None, md5(b"data"))
            assert calls(second, "open_object") == 0
            assert call(second.gateway, "HEAD", "/models/native").headers["etag"] == etag
            assert etag.endswith('-1"')
        with own_gateway(own_cluster, "--rclone-md5-up-to=8MiB") as third:
            assert offered(third.gateway, "/models/foreign") == md5(b"data")
        assert client.objects("models").stat("native").version == version


def test_a_head_right_after_a_put_waits_for_the_md5(gateway: LocalGateway, client: Client, bucket: str) -> None:
    for data in payload("old", 9 * MIB), payload("new", 9 * MIB):
        client.objects(bucket).put("key", data)
        assert offered(gateway, f"/{bucket}/key") == md5(data)


def test_a_stand_in_shows_only_in_heads_of_its_object_and_of_new_copies(
    s3: Any, cluster: LocalCluster, gateway: LocalGateway, client: Client, bucket: str
) -> None:
    for key in "a", "b":
        (cluster.origin_folder / bucket / key).write_bytes(key.encode())
    stand_in = offered(gateway, f"/{bucket}/a")
    assert stand_in
    assert stand_in != offered(gateway, f"/{bucket}/b")
    assert offered(gateway, f"/{bucket}/a", "GET") is None

    source = {"x-amz-copy-source": f"/{bucket}/a"}
    assert call(gateway, "PUT", f"/{bucket}/copy", RCLONE | source).status == 200
    assert call(gateway, "PUT", f"/{bucket}/passed", RCLONE | {MD5: stand_in}, b"a").status == 200
    for key in "copy", "passed":
        assert [offered(gateway, f"/{bucket}/{key}", method) for method in ("HEAD", "GET")] == [stand_in, None]
        assert s3.head_object(Bucket=bucket, Key=key)["Metadata"] == {}
        assert "md5chksum" not in client.objects(bucket).stat(key).metadata

    s3.copy_object(Bucket=bucket, Key="other", CopySource=f"{bucket}/copy")
    assert offered(gateway, f"/{bucket}/other") is None
