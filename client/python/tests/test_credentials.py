"""Credentials that expire soon, and those that a relative path names."""

import json
import pickle
import subprocess
import tomllib
from pathlib import Path

import pytest

import quarry_store
from quarry_store import LocalCluster, Namespace
from quarry_store._cluster.local import find_command
from support import eventually

WARNING = "credentials expire soon"


def run(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [Path(find_command()).with_name(program), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def issue(cluster: LocalCluster, file: Path, days: int) -> None:
    new, root = file.with_suffix(".new"), cluster.file.with_name("root.key")
    options = [f"--root={root}", "--role=writer", "--name=trainer", f"--days={days}", f"--out={new}"]
    run("quarry", "keys", "client", *options).check_returncode()
    new.replace(file)


def test_expiring_credentials_warn_until_their_renewal_also_after_a_change_of_directory(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def expiring() -> list[str]:
        return json.loads(run("raft-admin", "health", "--output=json", f"--cluster={cluster.file}").stdout)["expiring"]

    issue(cluster, tmp_path / "own.pem", days=1)
    monkeypatch.chdir(tmp_path)
    with quarry_store.connect(cluster.file, credentials="own.pem"):
        monkeypatch.chdir("/")
        eventually(lambda: WARNING in caplog.text)
        [finding] = eventually(expiring)
        assert finding.startswith("the certificate of trainer (1 running client, such as at 127.0.0.1) expires at")

        issue(cluster, tmp_path / "own.pem", days=15)
        eventually(lambda: not expiring())
    assert caplog.text.count(WARNING) == 1


def test_a_command_warns_of_expiring_credentials_unless_it_prints_json(
    own_cluster: LocalCluster, tmp_path: Path
) -> None:
    issue(own_cluster, tmp_path / "own.pem", days=1)
    listing = ["quarry", "namespace", "list", f"--cluster={own_cluster.file}", f"--credentials={tmp_path}/own.pem"]
    assert WARNING in run(*listing).stderr
    assert run(*listing, "--output=json").stderr == ""


def test_a_pickled_handle_finds_the_relative_credentials_of_its_url_from_another_directory(
    cluster: LocalCluster, namespace: Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issue(cluster, tmp_path / "own.pem", days=15)
    file = tomllib.loads(cluster.file.read_text())
    url = f"quarry://{','.join(file['metas'])}?uuid={file['uuid']}&credentials=own.pem&root={file['root']}"
    monkeypatch.chdir(tmp_path)
    with quarry_store.connect(url) as client:
        pickled = pickle.dumps(client.namespace(namespace.name))

    monkeypatch.chdir("/")
    assert pickle.loads(pickled).get("key") is None
