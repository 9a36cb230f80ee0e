"""What a gateway and a Python client show once their credentials are revoked."""

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from s3_rig import TIMEOUT, own_gateway, quarry, send

import quarry_store
from quarry_store._cluster.local import find_command
from support import eventually


def test_a_revoked_gateway_is_not_ready_and_a_client_names_its_credentials(tmp_path: Path) -> None:
    leaked, revocations = tmp_path / "leaked.pem", tmp_path / "revocations.toml"
    with quarry_store.up(gateway=True) as cluster:
        root = f"--root={cluster.file.parent / 'root.key'}"
        quarry("keys", "client", root, "--role=writer", "--name=leaked", f"--out={leaked}")
        with (
            own_gateway(cluster, f"--credentials={leaked}") as own,
            quarry_store.connect(cluster.file, credentials=leaked) as client,
        ):
            admin = replace(own.gateway, endpoint=f"http://{own.admin_address}")
            assert send(admin, "GET", "/readyz").status == 200
            quarry("keys", "revoke", root, f"--list={revocations}", f"--credentials={leaked}")
            command = [Path(find_command()).with_name("raft-admin"), "revocation", "apply", revocations]
            subprocess.run([*command, f"--cluster={cluster.file}"], check=True, timeout=TIMEOUT)

            eventually(lambda: send(admin, "GET", "/readyz").status == 503)
            assert b"credentials" in send(admin, "GET", "/readyz").body
            with pytest.raises(quarry_store.UntrustedError, match="revoked") as caught:
                client.namespace("any")
            assert isinstance(caught.value, quarry_store.ConfigurationError)
