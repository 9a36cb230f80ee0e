"""The size of the model and of its load. Each field is an option of `scenario.py`."""

from dataclasses import dataclass, field
from typing import Literal, TypeVar

MIB = 1 << 20
# `put` and `get` move KV blocks. `save` and `load` move objects.
Verb = Literal["put", "get", "save", "load"]
WRITES = ("put", "save")
OBJECT_COPIES = 2

T = TypeVar("T")


def option(default: T, meaning: str) -> T:
    return field(default=default, metadata={"help": meaning})


@dataclass(frozen=True)
class Options:
    store: str = option("quarry", "`engine` is Quarry's BlockClient, and `sockets` plain TCP")
    fault: str = option("none", "the fault of the scenario `grey`")
    ipv6: bool = option(False, "gives the hosts IPv6 addresses; only for Quarry, without a fault")
    limited: bool = option(
        False, "limits Quarry's clients to their namespaces, so that the data nodes serve their reads"
    )
    nodes: int = option(8, "data nodes")
    clients: int = option(8, "clients, each on a host of its own")
    shards: int = option(1, "shards")
    copies: int = option(1, "copies of a block")
    least: int = option(0, "the fewest copies with which a put succeeds; 0 is all")
    batch: int = option(32, "blocks per call")
    rounds: int = option(8, "calls per client and phase")
    block: int = option(256, "KiB per block")
    object: int = option(48, "MiB per object")
    region: int = option(1024, "MiB of memory per data node")
    new_region: int = option(0, "MiB of the node that joins in `grow`; 0 is --region")
    mbit: int = option(200, "Mbit/s of a link, in each direction")
    client_mbit: int = option(0, "Mbit/s of a client's link; 0 is --mbit")
    queue_ms: int = option(50, "the queue of a link")
    disk_mib_s: int = option(0, "MiB/s of a data node's disk, until the node restarts; 0 is unlimited")
    dir: str = option("/var/tmp", "a folder on a disk, for the journals and the origin")
    tcp: str = option("reno", "the hosts' default congestion control")
    timeout: float = option(60.0, "seconds for a call of Quarry")
    budget: float = option(1.0, "seconds of an engine's budget")

    def size(self, verb: Verb) -> int:
        """The bytes of a value."""
        return self.block << 10 if verb in ("put", "get") else self.object * MIB

    def copies_moved(self, verb: Verb) -> int:
        return {"put": self.copies, "save": OBJECT_COPIES}.get(verb, 1)
