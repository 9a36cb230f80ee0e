"""The guide's tasks, with the Helm chart."""

import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import cluster
import images
from commands import CommandError, create, sh, wait_until
from installed import Admin, assert_upgraded_in_order, container, get, is_ready, no_restarts, pods, renewed_in_place
from load import NODE_MIB, Load
from machine import Machine
from manual import GUIDE, REFERENCE
from policies import assert_only_clients_are_admitted

CLIENT = "client-engines.pem"
HELM_UPGRADE = "helm upgrade quarry deploy/helm/quarry -n quarry --reset-then-reuse-values"


class TestTrial:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def on_one_machine(cls, empty_kubernetes: None) -> None:
        sh("kubectl cordon -l kubernetes.io/hostname!=node-1")
        GUIDE.follow("Start a cluster")

    def test_five_commands_lead_to_a_hit_in_another_namespace(self) -> None:
        assert len((GUIDE.commands("Start a cluster") + GUIDE.commands("Get a hit")).splitlines()) == 5
        answers = GUIDE.follow("Get a hit")
        assert "vllm-0: 0 of 903 tokens" in answers
        assert "vllm-1: 896 of 903 tokens" in answers
        assert_only_clients_are_admitted("engines", get("pod vllm-0", "engines")["metadata"]["labels"])

    def test_two_plain_pods_share_a_value(self) -> None:
        assert GUIDE.follow("Without GPUs").endswith("hello")

    def test_the_admin_pod_lists_nodes_and_takes_a_backup(self) -> None:
        assert re.search(r"101 .*quarry-datanode-0", GUIDE.follow("Run commands"))
        REFERENCE.follow("Take a backup")
        assert sh("stat -c %a backup.tar") == "600"
        sh("tar -xf backup.tar; raft-admin snapshot status backup")

    @pytest.mark.parametrize(
        ("value", "refusal"),
        [
            ("meta.replicas=1", "keys for 3 pods"),
            ("datanode.replicas=4", "keys for 3 pods"),
            ("namespaces.runs.class=objects", "origin.folderClaim"),
            ("meta.shards=2", "must be 1"),
            ("encryption.enabled=true", "needs the Secret quarry-master-key"),
            ("gateway.enabled=true", "needs the Secret quarry-gateway"),
        ],
    )
    def test_a_value_that_cannot_work_is_refused(self, value: str, refusal: str) -> None:
        with pytest.raises(CommandError, match=refusal):
            sh(f"{HELM_UPGRADE} --dry-run=server --set {value}")

    def test_another_namespace_than_that_of_the_secrets_is_refused(self) -> None:
        with pytest.raises(CommandError, match="pass -n quarry"):
            sh("helm install quarry deploy/helm/quarry -f cluster/values.yaml --dry-run=server")

    def test_the_job_of_a_failed_upgrade_has_a_deadline_and_goes_with_a_rollback(self) -> None:
        with pytest.raises(CommandError, match="UPGRADE FAILED"):
            sh(f"{HELM_UPGRADE} --wait --wait-for-jobs --timeout 5s --set admin.nodeSelector.pool=missing")
        (stuck,) = (job for job in get("jobs")["items"] if "nodeSelector" in job["spec"]["template"]["spec"])
        assert {"activeDeadlineSeconds", "ttlSecondsAfterFinished"} <= stuck["spec"].keys()

        sh("helm rollback quarry -n quarry --wait")
        assert stuck["metadata"]["name"] not in sh("kubectl -n quarry get jobs")

    def test_three_meta_nodes_become_five(self) -> None:
        REFERENCE.follow("Change the number of meta nodes")
        admin = Admin("cluster")
        admin.wait_until_whole()
        assert admin.voters() == {1, 2, 3, 4, 5}

    def test_uninstalling_does_not_wait_for_the_drains_timeout(self) -> None:
        began = time.monotonic()
        GUIDE.follow("Uninstall")
        assert not pods()
        assert time.monotonic() - began < 90


class TestUpkeep:
    @pytest.fixture(scope="class")
    @classmethod
    def load(cls) -> Iterator[Load]:
        GUIDE.follow("Start a cluster", {"trial=true": f"datanode.memory={NODE_MIB}MiB,datanode.minReadySeconds=0"})
        load = Load(Admin("cluster"), CLIENT)
        with load.client:
            yield load

    def test_draining_every_machine_keeps_the_cache(self, load: Load) -> None:
        before = {pod["metadata"]["uid"] for pod in pods().values()}
        with load.undisturbed():
            # As in the upgrade of a node pool, only the disruption budgets set the pace.
            for number in range(1, cluster.MACHINES + 1):
                GUIDE.follow("Drain a machine", {"node-1": f"node-{number}"})
        assert before.isdisjoint(pod["metadata"]["uid"] for pod in pods().values())
        load.admin.assert_hosts_are_machines()

    def test_renewal_needs_no_restart(self, load: Load) -> None:
        with load.undisturbed(), renewed_in_place():
            GUIDE.follow("Renew the certificates")

    def test_scaling_down_and_up_gives_the_pod_a_new_number(self, load: Load) -> None:
        with load.undisturbed(), no_restarts():
            for number in (104, 105):
                GUIDE.follow("Add a data node")
                assert load.admin.data_nodes()["quarry-datanode-3"]["node"] == number
                GUIDE.follow("Remove a data node", {"104": str(number)})
                assert "quarry-datanode-3" not in load.admin.data_nodes()

    def test_a_lost_claim_of_a_meta_node_is_reported_and_replaced(self, load: Load) -> None:
        with load.undisturbed():
            lose_claim("quarry-meta-0", load.admin)
            REFERENCE.follow("Replace a meta node's claim")
        assert load.admin.voters() == {2, 3, 4}

    def test_a_lost_claim_of_a_data_node_is_reported_and_replaced(self, load: Load) -> None:
        with load.undisturbed():
            # A node whose journal was empty would have lost nothing.
            load.durable.put("everywhere", b"value", copies=3)
            lose_claim("quarry-datanode-0", load.admin)
            REFERENCE.follow("Replace a data node's claim")
        assert load.admin.data_nodes()["quarry-datanode-0"]["node"] > 103

    def test_a_new_image_reaches_the_meta_nodes_first(self, load: Load) -> None:
        with pytest.raises(CommandError, match="Upgrade the meta nodes first"):
            sh(f"{HELM_UPGRADE} --set image.tag={images.NEXT_VERSION}")
        with load.undisturbed():
            GUIDE.follow("Upgrade")
            assert_upgraded_in_order(images.NEXT)

    def test_memory_is_added_and_taken_back_but_not_resized(self, load: Load) -> None:
        with pytest.raises(CommandError, match=f"datanode.memory={{{NODE_MIB}MiB,1GiB}}"):
            sh(f"{HELM_UPGRADE} --set datanode.memory=2GiB")
        with load.undisturbed():
            GUIDE.follow("Configure the cluster", {"1GiB,2GiB": f"{NODE_MIB}MiB,{NODE_MIB}MiB"})
        assert load.client.namespace("state").durable
        assert sum(node["free_bytes"] for node in load.admin.data_nodes().values()) > 3 * NODE_MIB * 2**20

        with load.undisturbed():
            sh(f"{HELM_UPGRADE} --wait --set datanode.memory={NODE_MIB}MiB")

    def test_nodes_stop_cleanly_and_start_again_under_a_restarted_kubelet(self, load: Load) -> None:
        """A new kubelet applies `fsGroup` again, which changes the modes of files that an init container has made."""
        names = ["quarry-meta-1", "quarry-datanode-1"]
        with load.undisturbed():
            for machine in {pods()[name]["spec"]["nodeName"] for name in names}:
                Machine(Path(os.environ["TEST_CLUSTER"]), int(machine.removeprefix("node-"))).restart_kubelet()
            for name in names:
                assert restart_container(name) == 0


class TestOptions:
    def test_an_object_goes_through_a_gateway_and_encrypted_disks_to_an_origin(self) -> None:
        make_keys, apply_secrets, install = GUIDE.commands("Start a cluster").splitlines()
        sh(f"{make_keys}\nquarry keys master --out cluster/master.key")
        access = sh(
            "quarry access-key create --keys cluster/access-keys.toml --name test --role writer --namespace runs"
        )
        sh(f"quarry cluster files --kubernetes\n{apply_secrets}")
        origin = create_shared_claim("origin")
        Path("options.yaml").write_text("""
            namespaces: { runs: { origin: "folder://runs" } }
            origin:
              folderClaim: origin
              serviceAccount: { create: true }
              # Kubernetes 1.35 would copy this label from the machine. A zone that looks like a number must stay text.
              podLabels: { topology.kubernetes.io/zone: "2" }
            diskTier: { enabled: true, size: 256MiB }
            encryption: { enabled: true }
            gateway: { enabled: true, replicas: 1 }
        """)
        sh(f"{install} -f options.yaml")

        admin = Admin("cluster")
        admin.wait_until_whole()
        assert all(node["disk_tier"] and node["zone"] == "2" for node in admin.data_nodes().values())
        assert {pod["spec"]["serviceAccountName"] for pod in pods("datanode").values()} == {"quarry-datanode"}

        (gateway,) = pods("gateway").values()
        user = ":".join(re.findall(r"AWS_\w+=(\S+)", access))
        signed = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {user} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
        curl = f"curl --fail-with-body {signed} http://{gateway['status']['podIP']}:9000/runs/model"
        sh(f"{curl} -X PUT --data-binary 'secret weights'")
        assert sh(curl) == "secret weights"
        admin.run('quarry persist -n runs --prefix ""', CLIENT)
        assert (origin / "runs/model").exists()
        for pod in pods("datanode"):
            search = f"kubectl -n quarry exec {pod} -- grep -rq 'secret weights' /var/lib/quarry /var/cache/quarry"
            assert sh(f"{search} || echo $?") == "1"


def lose_claim(pod: str, admin: Admin) -> None:
    """Lets a pod come back with an empty disk, which the cluster must report."""
    sh(f"kubectl -n quarry delete pvc/data-{pod} pod/{pod}")
    wait_until(f"{pod} runs again", lambda: container(get(f"pod {pod}")).get("started"))
    wait_until("health names the lost folder", lambda: "folder" in " ".join(admin.health()["problems"]), seconds=60)
    assert not is_ready(pods()[pod])


def restart_container(pod: str) -> int:
    """Stops a node without deleting its pod, and returns its exit code."""
    restarts = container(pods()[pod])["restartCount"]
    wait_until("the kubelet serves", lambda: sh(f"kubectl -n quarry exec {pod} -- id"))
    # The shell may end with its container, before it can report success.
    sh(f"kubectl -n quarry exec {pod} -- sh -c 'kill 1' || true")
    wait_until(f"{pod} has restarted", lambda: container(pods()[pod])["restartCount"] > restarts)
    wait_until(f"{pod} is ready", lambda: is_ready(pods()[pod]))
    return int(container(pods()[pod])["lastState"]["terminated"]["exitCode"])


def create_shared_claim(name: str) -> Path:
    """Returns the folder behind a new claim that all pods can mount."""
    folder = Path(f"shared-{time.time_ns()}").resolve()
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    metadata = {"name": name, "namespace": "quarry"}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}
    create(cluster.disk(folder, "ReadWriteMany"), claim)
    return folder
