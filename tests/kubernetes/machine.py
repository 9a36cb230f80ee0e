"""One machine of the cluster: containerd and a kubelet in a sandbox, on the control plane's bridge."""

import json
import os
import socket
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import sandbox
from commands import sh, start, wait_until

NETWORK = "10.74.0.0/16"
CONTROL_PLANE = "10.74.0.100"
BRIDGE = "machines"
PAUSE_IMAGE = "localhost/pause:test"
# A file of this name in a machine's folder makes it restart its kubelet.
RESTART_REQUEST = "restart-kubelet"

# A kubelet does not start unless it can write these settings, which apply to the whole host.
KUBELET_SYSCTLS = [
    "kernel/keys/root_maxbytes",
    "kernel/keys/root_maxkeys",
    "kernel/panic",
    "kernel/panic_on_oops",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
]


@dataclass(frozen=True)
class Machine:
    cluster_folder: Path
    number: int

    @property
    def name(self) -> str:
        return f"node-{self.number}"

    @property
    def folder(self) -> Path:
        return self.cluster_folder / self.name

    @property
    def address(self) -> str:
        return f"10.74.0.{self.number}"

    @property
    def pod_network(self) -> str:
        return f"10.74.{self.number}.0/24"

    @property
    def runtime_socket(self) -> Path:
        return self.folder / "containerd.sock"

    def power_on(self) -> None:
        self.folder.mkdir()
        process = sandbox.spawn(sandbox.create_groups(self.name), __file__, str(self.cluster_folder), str(self.number))
        network = Path(f"/proc/{process.pid}/ns/net")
        wait_until(f"{self.name} has its own network", lambda: not network.samefile("/proc/self/ns/net"))
        sh(f"ip link add {self.name} up master {BRIDGE} type veth peer name eth0 netns {process.pid}")
        sh(f"ip route add {self.pod_network} via {self.address}")

    def load(self, images: Path) -> None:
        wait_until(f"containerd runs on {self.name}", self.runtime_socket.exists)
        sh(f"ctr --address {self.runtime_socket} --namespace k8s.io images import {images}")

    def restart_kubelet(self) -> None:
        (self.folder / RESTART_REQUEST).touch()
        wait_until("the kubelet has restarted", lambda: not (self.folder / RESTART_REQUEST).exists())

    def kill_container(self, container_id: str) -> None:
        """A container's first process ignores a SIGKILL from inside."""
        task = container_id.removeprefix("containerd://")
        sh(f"ctr --address {self.runtime_socket} --namespace k8s.io tasks kill --signal KILL {task}")

    def boot(self) -> None:
        """Runs inside the machine's sandbox, until the cluster ends."""
        sandbox.seal()
        socket.sethostname(self.name)
        for name in KUBELET_SYSCTLS:
            sandbox.cover(f"/proc/sys/{name}", Path(f"/proc/sys/{name}").read_text())
        for name in ("lib", "log"):
            sh(f"mkdir {self.folder}/{name}; mount --bind {self.folder}/{name} /var/{name}")
        sh("mount --bind /dev/null /dev/kmsg; mount --make-rshared /")

        wait_until("the link exists", lambda: sh("ip link show eth0"))
        sh(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up")
        # As in a cloud, packets to a deleted pod vanish without an error.
        sh(f"ip route add {NETWORK} via {CONTROL_PLANE}; ip route add blackhole {self.pod_network}")

        self._start_containerd()
        self._run_kubelet()

    def _start_containerd(self) -> None:
        addresses = {"type": "host-local", "subnet": self.pod_network, "routes": [{"dst": NETWORK}]}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
        (self.folder / "cni").mkdir()
        (self.folder / "cni/pods.conflist").write_text(json.dumps(network))
        (self.folder / "containerd.toml").write_text(f"""
            version = 2
            # These would write to the host's /opt, and load a kernel module.
            disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
            grpc.address = "{self.runtime_socket}"
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE_IMAGE}"
            disable_apparmor = true
            # Lowering a score needs a capability that root may lack in a container.
            restrict_oom_score_adj = true
            cni.bin_dir = "/usr/lib/cni"
            cni.conf_dir = "{self.folder}/cni"
        """)
        start(self.folder, "containerd", "--config=containerd.toml")
        wait_until("containerd runs", self.runtime_socket.exists)

    def _run_kubelet(self) -> None:
        settings = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": f"unix://{self.runtime_socket}",
            # Nothing outside the sandbox can connect.
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [CONTROL_PLANE],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "makeIPTablesUtilChains": False,
            "volumePluginDir": "/run/volume-plugins",
            "oomScoreAdj": 0,
            # The state of the host must not evict pods or images.
            "failSwapOn": False,
            "evictionHard": {"nodefs.available": "0%"},
            "imageGCHighThresholdPercent": 100,
            # A changed Secret reaches its pods within this time, instead of a minute.
            "syncFrequency": "10s",
        }
        (self.folder / "kubelet.json").write_text(json.dumps(settings))
        flags = ["--config=kubelet.json", f"--kubeconfig={os.environ['KUBECONFIG']}", f"--node-ip={self.address}"]
        kubelet = start(self.folder, "kubelet", *flags)
        while kubelet.poll() is None:
            time.sleep(1)
            if (self.folder / RESTART_REQUEST).exists():
                kubelet.kill()
                kubelet.wait()
                kubelet = start(self.folder, "kubelet", *flags)
                (self.folder / RESTART_REQUEST).unlink()
        sys.exit(f"the kubelet has ended: see {self.folder}/kubelet.log")


if __name__ == "__main__":
    Machine(Path(sys.argv[1]), int(sys.argv[2])).boot()
