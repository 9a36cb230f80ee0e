"""The hosts, their shaped links and the switch's faults. Host N is the namespace hN, behind the switch's port hN."""

import re
from pathlib import Path
from typing import NamedTuple

from harness.processes import Host

from .options import Options
from .sandbox import sh

PORT, ADMIN_PORT = 7400, 7401
METAS = (1, 2, 3)
FIRST_NODE, FIRST_CLIENT, SWITCH = 101, 201, 254
# The packets that the switch drops, as rules of nftables.
FAULTS: dict[str, list[str]] = {
    "none": [],
    # The link of the first data node has a tenth of its rate.
    "slow": [],
    "loss": ["iifname h101 numgen random mod 100 < 2", "oifname h101 numgen random mod 100 < 2"],
    "client-node": ["iifname h20* oifname h101"],
    "node-node": ["iifname h101 oifname h102", "iifname h102 oifname h101"],
    "fabric": [f"oifname h101 iifname h20* tcp dport != {{ {PORT}, {ADMIN_PORT} }}"],
    "jumbo": ["oifname h101 meta length > 1500", "iifname h101 meta length > 1500"],
    "directory-leader": ["iifname h10* oifname h1"],
    "shard-leader": ["iifname h10* oifname h2"],
}


class Traffic(NamedTuple):
    """The bytes on the link of a host."""

    sent: int
    received: int


def counters() -> dict[int, Traffic]:
    """The traffic of each host so far, as the switch counts it."""
    ports = re.findall(r"\bh(\d+): *(.*)", Path("/proc/net/dev").read_text())
    return {int(host): Traffic(int(row.split()[0]), int(row.split()[8])) for host, row in ports}


def ipv4(host: int) -> str:
    return f"10.9.0.{host}"


class Network:
    """The calling process is on the switch, and reaches every host."""

    def __init__(self, options: Options) -> None:
        self.options = options
        # The rate of each link. 0 is unlimited.
        self.mbit: dict[int, float] = {}
        # Without an address of its own, a bridge may take that of each new port.
        sh("ip link add name switch address 02:00:00:00:00:fe mtu 9000 up type bridge mcast_snooping 0")
        sh(f"ip address add {self._subnet(SWITCH)} dev switch")

    def ip(self, host: int) -> str:
        return f"fd09::{host}" if self.options.ipv6 else ipv4(host)

    def address(self, host: int, port: int = PORT) -> str:
        return f"[{self.ip(host)}]:{port}" if self.options.ipv6 else f"{self.ip(host)}:{port}"

    def plug(self, host: int, mbit: int = 0) -> None:
        """Creates a host, unless it exists."""
        if host in self.mbit:
            return
        sh(f"""set -e
            ip netns add h{host}
            ip link add h{host} mtu 9000 type veth peer name eth0 mtu 9000 netns h{host}
            ip link set h{host} master switch up
            ip -n h{host} link set lo up
            ip -n h{host} link set eth0 up
            ip -n h{host} address add {self._subnet(host)} dev eth0
            ip netns exec h{host} sysctl net.ipv4.tcp_congestion_control={self.options.tcp}""")
        self.shape(host, mbit)

    def set_fault(self, fault: str) -> None:
        """Replaces the current fault."""
        rules = "".join(f"ether type ip {rule} drop; " for rule in FAULTS[fault])
        sh("nft add table bridge grey && nft flush table bridge grey")
        sh(f"nft 'table bridge grey {{ chain drops {{ type filter hook forward priority 0; {rules} }}; }}'")
        self.shape(FIRST_NODE, self.options.mbit // (10 if fault == "slow" else 1))

    def host(self, host: int) -> Host:
        """Returns the place in which the processes of a plugged host start."""
        return Host(cleanup=None, log_folder=Path.cwd(), ip=self.ip(host), network_namespace=f"h{host}")

    def shape(self, host: int, mbit: float) -> None:
        self.mbit[host] = mbit
        if mbit:
            bucket = f"root tbf rate {mbit}mbit burst 128kb latency {self.options.queue_ms}ms"
            sh(f"tc qdisc replace dev h{host} {bucket} && tc -n h{host} qdisc replace dev eth0 {bucket}")

    def _subnet(self, host: int) -> str:
        return self.ip(host) + ("/64 nodad" if self.options.ipv6 else "/24")
