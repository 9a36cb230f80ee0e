"""Starts Kubernetes inside a sandbox: the control plane, DNS, machines and disks."""

import json
import os
import secrets
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import sandbox
from commands import Object, create, sh, start, wait_until
from machine import BRIDGE, CONTROL_PLANE, Machine

# Three for the pods of each role, and one that takes an evicted or added pod.
MACHINES = 4
# No disk is used twice.
DISKS = 150


def boot(folder: Path, images: Path) -> None:
    sh(f"ip link add {BRIDGE} up type bridge; ip address add {CONTROL_PLANE}/24 dev {BRIDGE}")
    _write_credentials(folder)
    _start_control_plane(folder)
    _start_dns(folder)

    machines = [Machine(folder, number) for number in range(1, MACHINES + 1)]
    for machine in machines:
        machine.power_on()
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda machine: machine.load(images), machines))
    create(_storage_class(), *(disk(folder / "disks" / f"disk-{number}") for number in range(DISKS)))
    names = " ".join(machine.name for machine in machines)
    wait_until("the machines are ready", lambda: sh(f"kubectl wait --for=condition=Ready node {names}"))


def _write_credentials(folder: Path) -> None:
    """One key serves the API and signs for service accounts, and all components share the administrator's token."""
    subject = f"-subj /CN=kubernetes -addext subjectAltName=IP:{CONTROL_PLANE}"
    sh(f"openssl req -x509 -noenc -newkey rsa:2048 {subject} -keyout {folder}/api.key -out {folder}/api.crt")
    token = secrets.token_hex()
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")

    server = {"server": f"https://{CONTROL_PLANE}:6443", "certificate-authority": f"{folder}/api.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    path = Path(os.environ["KUBECONFIG"])
    path.touch(0o600)
    path.write_text(json.dumps(config))


def _start_control_plane(folder: Path) -> None:
    start(folder, "etcd", "--data-dir=/run/etcd")
    start(
        folder,
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--advertise-address={CONTROL_PLANE}",
        "--service-cluster-ip-range=10.75.0.0/24",
        "--kubelet-preferred-address-types=InternalIP",
        "--token-auth-file=tokens.csv",
        "--tls-cert-file=api.crt",
        "--tls-private-key-file=api.key",
        "--service-account-issuer=test",
        "--service-account-key-file=api.key",
        "--service-account-signing-key-file=api.key",
    )
    wait_until("the API server is ready", lambda: sh("kubectl get --raw /readyz"))

    flags = [f"--kubeconfig={os.environ['KUBECONFIG']}", "--leader-elect=false", "--secure-port=0"]
    start(folder, "kube-scheduler", *flags)
    start(folder, "kube-controller-manager", *flags, "--flex-volume-plugin-dir=/run/volume-plugins")


def _start_dns(folder: Path) -> None:
    (folder / "Corefile").write_text(f"""
        . {{
            bind {CONTROL_PLANE}
            cache 30
            kubernetes cluster.local {{
                kubeconfig {os.environ["KUBECONFIG"]} test
            }}
        }}
    """)
    start(folder, "coredns")
    # Clients in the sandbox find the pods as those in a pod do.
    sandbox.cover("/etc/resolv.conf", f"nameserver {CONTROL_PLANE}\nsearch cluster.local\noptions ndots:5\n")


def _storage_class() -> Object:
    return {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "disks", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
    }


def disk(folder: Path, access_mode: str = "ReadWriteOncePod") -> Object:
    """Like a cloud's disk, it follows its pod to any machine. It is `local`, because `hostPath` ignores `fsGroup`."""
    (folder / "lost+found").mkdir(parents=True)
    any_machine = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": folder.name},
        "spec": {
            "storageClassName": "disks",
            "capacity": {"storage": "4Ti"},
            "accessModes": [access_mode],
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_machine]}},
        },
    }
