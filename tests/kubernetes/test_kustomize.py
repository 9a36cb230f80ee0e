"""The released paths under deploy/kubernetes."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import images
from commands import sh, wait_until
from installed import Admin, assert_upgraded_in_order, get, pods, renewed_in_place
from load import NODE_MIB, Load, repeating
from manual import REFERENCE, UPKEEP, copy_deploy, copy_released_deploy, edit
from policies import CLIENT, assert_only_clients_are_admitted

BASE = "deploy/kubernetes/base"
EXAMPLE = "deploy/kubernetes/overlays/example"


def shrink() -> None:
    edit(f"{BASE}/datanode.toml", r"region_bytes = .*", f"region_bytes = [{NODE_MIB * 2**20}]")
    # The released manifests make the pause with the first field.
    edit(f"{BASE}/datanode.yaml", r"(minReadySeconds|successThreshold): \d+", r"\1: 1")


def set_tag(tag: str) -> None:
    edit(f"{BASE}/kustomization.yaml", r"newTag: \S+", f"newTag: {tag}")


class TestDiskTier:
    @pytest.fixture(scope="class")
    @classmethod
    def admin(cls) -> Admin:
        shrink()
        edit("deploy/kubernetes/disk-tier/kustomization.yaml", "10GiB", "256MiB")
        edit(f"{EXAMPLE}/kustomization.yaml", r"values: \[quarry\]", "values: [quarry, engines]")
        REFERENCE.follow("Install with kustomize", {f"-k {EXAMPLE}": "-k deploy/kubernetes/overlays/disk-tier"})
        admin = Admin(f"{EXAMPLE}/files")
        admin.wait_until_whole()
        return admin

    def test_pods_find_their_numbers_and_labels(self, admin: Admin) -> None:
        assert admin.voters() == {1, 2, 3}
        assert [admin.data_nodes()[f"quarry-datanode-{ordinal}"]["node"] for ordinal in range(3)] == [101, 102, 103]
        admin.assert_hosts_are_machines()

    def test_the_policies_admit_clients_without_quarrys_own_labels(self, admin: Admin) -> None:
        for namespace in ("quarry", "engines"):
            assert_only_clients_are_admitted(namespace, CLIENT)

    def test_a_cached_value_outlives_all_data_nodes(self, admin: Admin) -> None:
        admin.run("quarry put --namespace kv key -", "client.pem", stdin="value of a pod")
        sh(f"kubectl -n quarry delete pod {' '.join(pods('datanode'))}")
        admin.wait_until_whole()
        assert admin.run("quarry get --namespace kv key", "client.pem") == "value of a pod"


class TestExample:
    @pytest.fixture(scope="class")
    @classmethod
    def load(cls) -> Iterator[Load]:
        shrink()
        REFERENCE.follow("Install with kustomize")
        load = Load(Admin(f"{EXAMPLE}/files"), "client.pem")
        with load.client:
            yield load

    def test_a_new_image_applies_and_keeps_the_cache(self, load: Load) -> None:
        set_tag(images.NEXT_VERSION)
        with load.undisturbed():
            REFERENCE.follow("Upgrade with kustomize")
            assert_upgraded_in_order(images.NEXT)

    def test_a_plain_apply_that_restarts_both_roles_fails_no_call(self, load: Load) -> None:
        (running,) = {pod["spec"]["containers"][0]["image"] for pod in pods().values()}
        (other,) = {images.QUARRY, images.NEXT} - {running}
        set_tag(other.split(":")[1])
        wait_until("the bootstrap Job is gone", lambda: not get("jobs")["items"])
        for folder in ("overlays/encrypted", "overlays/rdma", "gateway"):
            sh(f"kubectl -n quarry apply --dry-run=server -k deploy/kubernetes/{folder}")

        with load.undisturbed():
            sh(f"kubectl apply -k {EXAMPLE}; kubectl -n quarry rollout status statefulsets")
        assert {pod["spec"]["containers"][0]["image"] for pod in pods().values()} == {other}


@pytest.mark.skipif(not os.environ["TEST_RELEASED_BINARIES"], reason="needs --released")
class TestReleased:
    def test_the_manifests_upgrade_a_cluster_of_the_last_release(self) -> None:
        quarry = f"{os.environ['TEST_RELEASED_BINARIES']}/quarry"
        copy_released_deploy()
        shrink()
        set_tag(images.RELEASED.split(":")[1])
        sh(f"QUARRY={quarry} {EXAMPLE}/init; kubectl apply -k {EXAMPLE}")
        admin = Admin(f"{EXAMPLE}/files")
        admin.wait_until_whole()
        admin.run(f"{quarry} namespace create saved --class durable")

        def released_client(number: int) -> None:
            admin.run(f"{quarry} put --namespace saved {number} -", "client.pem", stdin=f"value {number}")
            assert admin.run(f"{quarry} get --namespace saved {number // 2}", "client.pem") == f"value {number // 2}"

        copy_deploy(Path.cwd())
        shrink()
        with repeating(released_client, pause=1):
            REFERENCE.follow("Upgrade with kustomize")
            admin.wait_until_whole()
            assert "state version 14" in admin.run("raft-admin finish-upgrade")
        assert_upgraded_in_order(images.QUARRY)
        assert admin.run(f"{quarry} get --namespace saved 0", "client.pem") == "value 0"

        # The guide's commands take over the released keys.
        sh(f"quarry cluster files --kubernetes quarry --out {EXAMPLE}/files")
        with renewed_in_place():
            changes = {"--renew": f"--renew --out {EXAMPLE}/files", "cluster/secrets": f"{EXAMPLE}/files/secrets"}
            UPKEEP.follow("Renew the certificates", changes)
