"""The guide's tasks, with the Helm chart."""

import json
import os
import re
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

import cluster
import images
from commands import CommandError, Object, create, sh, wait_until
from installed import Admin, assert_upgraded_in_order, container, get, is_ready, no_restarts, pods, renewed_in_place
from load import NODE_MIB, Load
from machine import Machine
from manual import GUIDE, REFERENCE, UPKEEP, copy_deploy, copy_released_deploy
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

    def test_pod_security_restricted_admits_the_chart_and_the_plain_pods(self) -> None:
        sh("kubectl create namespace strict; kubectl label namespace strict pod-security.kubernetes.io/warn=restricted")
        chart = "helm template deploy/helm/quarry -n strict --set gateway.enabled=true"
        for manifests in (chart, f"{chart},user=assigned", "cat deploy/kubernetes/engines/clients.yaml"):
            sh(f"{manifests} | kubectl -n strict apply --dry-run=server --warnings-as-errors -f -")
        assert not re.search(r"(runAsUser|runAsGroup|fsGroup):", sh(f"{chart},user=assigned"))

    def test_the_admin_pod_lists_nodes_and_takes_a_backup(self) -> None:
        assert re.search(r"101 .*quarry-datanode-0", UPKEEP.follow("Run commands"))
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
            ("localPath.enabled=true", "needs trial=false"),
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

        sh("helm rollback quarry -n quarry --wait --no-hooks")
        assert stuck["metadata"]["name"] not in sh("kubectl -n quarry get jobs")

    def test_a_rollback_is_refused_and_an_upgrade_goes_back(self) -> None:
        def meta_nodes() -> Object:
            return dict(get("statefulset quarry-meta")["spec"])

        earlier = meta_nodes()
        sh(f"{HELM_UPGRADE} --wait --set meta.podAnnotations.change=new")
        changed = meta_nodes()
        with pytest.raises(CommandError, match="delete secret -l owner=helm,name=quarry,status=pending-rollback"):
            sh("helm rollback quarry 1 -n quarry")
        assert meta_nodes() == changed != earlier

        REFERENCE.follow("Go back to earlier values")
        assert meta_nodes() == earlier

    def test_three_meta_nodes_become_five(self) -> None:
        REFERENCE.follow("Change the number of meta nodes")
        admin = Admin("cluster")
        admin.wait_until_whole()
        assert admin.voters() == {1, 2, 3, 4, 5}

    def test_uninstalling_does_not_wait_for_the_drains_timeout(self) -> None:
        began = time.monotonic()
        UPKEEP.follow("Uninstall")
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
                UPKEEP.follow("Drain a machine", {"node-1": f"node-{number}"})
        assert before.isdisjoint(pod["metadata"]["uid"] for pod in pods().values())
        load.admin.assert_hosts_are_machines()

    def test_renewal_needs_no_restart(self, load: Load) -> None:
        with load.undisturbed(), renewed_in_place():
            UPKEEP.follow("Renew the certificates")

    def test_scaling_down_and_up_gives_the_pod_a_new_number(self, load: Load) -> None:
        with load.undisturbed(), no_restarts():
            for number in (104, 105):
                UPKEEP.follow("Add a data node")
                assert load.admin.data_nodes()["quarry-datanode-3"]["node"] == number
                UPKEEP.follow("Remove a data node", {"104": str(number)})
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
            UPKEEP.follow("Upgrade")
            assert_upgraded_in_order(images.NEXT)

    def test_memory_is_added_and_taken_back_but_not_resized(self, load: Load) -> None:
        with pytest.raises(CommandError, match=f"datanode.memory={{{NODE_MIB}MiB,1GiB}}"):
            sh(f"{HELM_UPGRADE} --set datanode.memory=2GiB")
        with load.undisturbed():
            UPKEEP.follow("Configure the cluster", {"1GiB,2GiB": f"{NODE_MIB}MiB,{NODE_MIB}MiB"})
        assert load.client.namespace("state").durable
        assert sum(node["free_bytes"] for node in load.admin.data_nodes().values()) > 3 * NODE_MIB * 2**20

        with load.undisturbed():
            sh(f"{HELM_UPGRADE} --wait --set datanode.memory={NODE_MIB}MiB")

    def test_nodes_stop_cleanly_and_start_again_under_a_restarted_kubelet(self, load: Load) -> None:
        """A new kubelet applies `fsGroup` again, which changes the modes of files that an init container has made."""
        names = ["quarry-meta-1", "quarry-datanode-1"]
        with load.undisturbed():
            for machine in {machine_of(pods()[name]) for name in names}:
                machine.restart_kubelet()
            for name in names:
                assert restart_container(name) == 0


class TestRollouts:
    def test_an_update_spares_the_pods_beside_an_unready_one_and_then_keeps_the_default_pause(self) -> None:
        GUIDE.follow("Start a cluster", {"trial=true": f"datanode.memory={NODE_MIB}MiB"})
        load = Load(Admin("cluster"), CLIENT)
        unready = "quarry-meta-0 quarry-datanode-0"
        update = f"{HELM_UPGRADE} --set meta.podAnnotations.change=new,datanode.podAnnotations.change=new"

        def updated() -> set[str]:
            return {name for name, pod in pods().items() if "change" in pod["metadata"]["annotations"]}

        with load.client, load.undisturbed():
            sh(f"kubectl cordon -l kubernetes.io/hostname; kubectl -n quarry delete pod {unready}")
            serving = {name for name, pod in pods().items() if is_ready(pod)}
            notes = sh(update)
            wait_until("the controller has seen the update", is_observed)
            assert len(serving) == 4
            assert serving == {name for name, pod in pods().items() if is_ready(pod)}

            sh("\n".join(re.findall(r"kubectl .* delete pod .*", notes)))
            sh("kubectl uncordon -l kubernetes.io/hostname")
            load.admin.wait_until_whole()
            assert updated() == set(unready.split())

            assert "WARNING" not in sh(f"{update} --wait --timeout 10m")
            load.admin.wait_until_whole()
            assert updated() == set(pods())

        # Only readiness holds back the next pod, as on the releases of Kubernetes that ignore this field.
        assert "minReadySeconds" not in get("statefulset quarry-datanode")["spec"]
        first, second = (pods()[f"quarry-datanode-{ordinal}"] for ordinal in (2, 1))
        (ready,) = (it["lastTransitionTime"] for it in first["status"]["conditions"] if it["type"] == "Ready")
        started = container(first)["state"]["running"]["startedAt"]
        pause = (datetime.fromisoformat(ready) - datetime.fromisoformat(started)).total_seconds()
        print(f"a data node's pod was ready {pause} s after its start")
        # The kubelet adds a probe whenever it looks at an unready pod.
        assert pause >= 25
        assert second["metadata"]["creationTimestamp"] >= ready


class TestLocalPath:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def on_gpu_machines(cls, empty_kubernetes: None) -> None:
        sh("kubectl label node node-2 node-3 node-4 pool=gpu --overwrite")
        GUIDE.follow("Start a cluster", {"trial=true": f"datanode.memory={NODE_MIB}MiB,datanode.minReadySeconds=0"})
        GUIDE.follow("Run a data node on each GPU machine")
        sh("kubectl -n engines rollout status statefulset/vllm --timeout 5m")

    def test_engines_run_beside_data_nodes_and_take_the_local_path(self) -> None:
        assert {pod["spec"]["nodeName"] for pod in pods("datanode").values()} == {"node-2", "node-3", "node-4"}
        assert "vllm-1: 896 of 903 tokens" in sh("deploy/kubernetes/engines/ask")
        for engine in ("vllm-0", "vllm-1"):
            wait_for_local_transfers(engine)

    def test_an_engine_finds_the_socket_of_a_restarted_node(self) -> None:
        machine = machine_of(get("pod vllm-0", "engines"))
        (node,) = (name for name, pod in pods("datanode").items() if machine_of(pod) == machine)
        machine.kill_container(container(pods()[node])["containerID"])
        wait_until(f"{node} has restarted", lambda: container(pods()[node])["restartCount"])
        Admin("cluster").wait_until_whole()
        wait_for_local_transfers("vllm-0")

    def test_a_killed_engine_starts_again_with_empty_shared_memory(self) -> None:
        def engine() -> Object:
            return get("pod vllm-0", "engines")

        sh("kubectl -n engines exec vllm-0 -- touch /dev/shm/left")
        machine_of(engine()).kill_container(container(engine())["containerID"])
        wait_until("the engine serves again", lambda: container(engine())["restartCount"] and is_ready(engine()))
        assert not sh("kubectl -n engines exec vllm-0 -- ls /dev/shm")
        wait_for_local_transfers("vllm-0")


@pytest.mark.skipif(not os.environ["TEST_RELEASED_BINARIES"], reason="needs --released")
class TestReleasedChart:
    def test_the_chart_upgrades_a_cluster_of_the_last_release(self) -> None:
        copy_released_deploy()
        make_keys, apply_secrets, install = GUIDE.commands("Start a cluster").splitlines()
        sh(f"{os.environ['TEST_RELEASED_BINARIES']}/{make_keys}\n{apply_secrets}")
        create_shared_claim("origin")
        origin = "origin.folderClaim=origin,origin.folderGroup=7400"
        values = f"datanode.memory={NODE_MIB}MiB,datanode.minReadySeconds=1,{origin}"
        sh(install.replace("trial=true", values))
        admin = Admin("cluster")
        admin.wait_until_whole()
        admin.run("quarry namespace create saved --class durable")
        admin.run("quarry put --namespace saved key -", CLIENT, stdin="value")

        copy_deploy(Path.cwd())
        old = images.RELEASED.split(":")[1]
        UPKEEP.follow("Upgrade", {f"={images.VERSION}": f"={old}", f"={images.NEXT_VERSION}": f"={images.VERSION}"})
        assert_upgraded_in_order(images.QUARRY)
        assert admin.run("quarry get --namespace saved key", CLIENT) == "value"


class TestOptions:
    def test_an_object_goes_through_a_gateway_and_encrypted_disks_to_an_origin(self) -> None:
        make_keys, apply_secrets, install = GUIDE.commands("Start a cluster").splitlines()
        sh(f"{make_keys}\nquarry keys master --out cluster/master.key")
        access = sh(
            "quarry access-key create --keys cluster/access-keys.toml --name test --role writer --namespace runs"
        )
        sh(f"quarry cluster files --kubernetes\n{apply_secrets}")
        origin = create_shared_claim("origin")
        (origin / "earlier").touch()
        sh(f"chgrp 2000 {origin}; chmod g+rwxs {origin}")
        sh("""
            openssl req -x509 -noenc -newkey rsa:2048 -subj /CN=s3 -addext subjectAltName=DNS:s3 -keyout key -out crt
            kubectl -n quarry create secret tls gateway-tls --cert crt --key key
            kubectl -n quarry create configmap store-ca --from-file ca.crt=crt
            kubectl create priorityclass storage --value 1000
        """)
        Path("options.yaml").write_text("""
            # Like a user that OpenShift assigns, this one is unknown to the image.
            user: 1000650000
            # Such listeners also accept IPv4.
            ipv6: true
            datanode:
              priorityClassName: storage
              extraVolumes: [{ name: ca, configMap: { name: store-ca } }]
              extraVolumeMounts: [{ name: ca, mountPath: /etc/ca }]
            namespaces: { runs: { origin: "folder://runs" } }
            origin:
              folderClaim: origin
              serviceAccount: { create: true }
              # Kubernetes 1.35 would copy this label from the machine. A zone that looks like a number must stay text.
              podLabels: { topology.kubernetes.io/zone: "2" }
            diskTier: { enabled: true, size: 256MiB }
            encryption: { enabled: true }
            gateway:
              enabled: true
              replicas: 1
              extraArgs: [--tls-certificate=/etc/tls/tls.crt, --tls-key=/etc/tls/tls.key]
              extraVolumes: [{ name: tls, secret: { secretName: gateway-tls, defaultMode: 0440 } }]
              extraVolumeMounts: [{ name: tls, mountPath: /etc/tls }]
        """)
        with pytest.raises(CommandError, match=r"set origin\.folderGroup"):
            sh(f"{install} -f options.yaml")
        sh(f"{install} -f options.yaml --set origin.folderGroup=2000")
        assert (origin / "earlier").stat().st_gid == 0
        assert "CERTIFICATE" in sh("kubectl -n quarry exec quarry-datanode-0 -- cat /etc/ca/ca.crt")
        assert {pod["spec"]["priority"] for pod in pods("datanode").values()} == {1000}

        admin = Admin("cluster")
        admin.wait_until_whole()
        assert all(node["disk_tier"] and node["zone"] == "2" for node in admin.data_nodes().values())
        assert {pod["spec"]["serviceAccountName"] for pod in pods("datanode").values()} == {"quarry-datanode"}

        (gateway,) = pods("gateway").values()
        user = ":".join(re.findall(r"AWS_\w+=(\S+)", access))
        signed = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {user} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
        https = f"--cacert crt --resolve s3:9000:{gateway['status']['podIP']} https://s3:9000"
        curl = f"curl --fail-with-body {signed} {https}/runs/model"
        sh(f"{curl} -X PUT --data-binary 'secret weights'")
        assert sh(curl) == "secret weights"
        admin.run('quarry persist -n runs --prefix ""', CLIENT)
        assert (origin / "runs/model").exists()
        for pod in pods("datanode"):
            search = f"kubectl -n quarry exec {pod} -- grep -rq 'secret weights' /var/lib/quarry /var/cache/quarry"
            assert sh(f"{search} || echo $?") == "1"


def machine_of(pod: Object) -> Machine:
    return Machine(Path(os.environ["TEST_CLUSTER"]), int(pod["spec"]["nodeName"].removeprefix("node-")))


def is_observed() -> bool:
    """The controller records a generation after it has deleted the first pod for it."""
    roles = get("statefulsets")["items"]
    return all(role["status"]["observedGeneration"] == role["metadata"]["generation"] for role in roles)


def wait_for_local_transfers(engine: str) -> None:
    """Sends new prompts until the stand-in has moved further bytes on the local path."""
    curl = f"curl --fail --max-time 60 http://{get(f'pod {engine}', 'engines')['status']['podIP']}:8000"

    def local_bytes_after_a_prompt() -> int:
        sh(f"{curl} --data @-", json.dumps({"prompt": f"{time.time_ns()} " * 300}))
        return int(json.loads(sh(curl))["local_bytes"])

    before = json.loads(sh(curl))["local_bytes"]
    wait_until(f"{engine} takes the local path", lambda: local_bytes_after_a_prompt() > before, seconds=60)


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
