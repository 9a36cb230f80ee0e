"""The loads and faults of the model. The first line of a scenario's docstring is its help."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field

from harness.waits import TIMEOUT

from .cluster import ORIGIN, RAFT_ADMIN
from .model import Fleet, Worker
from .network import FIRST_CLIENT, FIRST_NODE
from .options import MIB, Options, Verb
from .sandbox import retry, sh

# A new leader declares no data node dead for this long.
LEADER_GRACE_SECONDS = 20
RECOVERY_SECONDS = 10


def scale(fleet: Fleet, options: Options) -> None:
    """All clients put, then get a neighbour's blocks. For one fast client: --clients 1 --client-mbit 1600."""
    clients = fleet.clients()
    fleet.phase("put", "put", clients, fleet.batches)
    fleet.phase("get", "get", clients, lambda n: fleet.batches((n + 1) % len(clients)))


def hot(fleet: Fleet, options: Options) -> None:
    """One client stores a prefix in one call, and all read it at once. Each round has a new prefix."""
    clients = fleet.clients()

    def share(turn: int, keys: list[str]) -> None:
        fleet.phase(f"put {turn}", "put", clients[:1], lambda _: [keys])
        fleet.phase(f"get {turn}", "get", clients, lambda _: [keys])

    for turn, keys in enumerate(fleet.batches("prefix")):
        share(turn, keys)


def save(fleet: Fleet, options: Options) -> None:
    """All clients save an object."""
    _save(fleet, fleet.clients())


def checkpoint(fleet: Fleet, options: Options) -> None:
    """All clients save an object and load it. Then all load the same one, from journals and from the origin."""
    clients = fleet.clients()
    _save(fleet, clients)
    fleet.phase("load own", "load", clients, lambda n: [[f"rank{n}"]])
    fleet.phase("load same", "load", clients, lambda _: [["rank0"]])
    _write_to_origin("weights", options)
    fleet.phase("load origin", "load", clients, lambda _: [["weights"]])


def local(fleet: Fleet, options: Options) -> None:
    """Clients run on the data nodes' hosts, and state that. Then four processes of one host load the same object."""
    clients = fleet.clients(fleet.nodes, states_host=True)
    fleet.phase("put", "put", clients, fleet.batches)
    fleet.phase("get own", "get", clients, fleet.batches)
    _write_to_origin("weights", options)
    fleet.phase("load four times", "load", fleet.clients([FIRST_NODE] * 4, states_host=True), lambda _: [["weights"]])


def grow(fleet: Fleet, options: Options) -> None:
    """An empty node joins a full cache."""
    clients = fleet.clients()
    round_kib = options.block * options.batch * options.copies * len(clients)
    rounds_to_fill = options.nodes * options.region * 1024 // round_kib
    fleet.phase("fill", "put", clients, lambda n: fleet.batches(f"fill{n}", rounds_to_fill))
    fleet.phase("full", "put", clients, fleet.batches)
    fleet.add_nodes(1, options.new_region or options.region)
    fleet.phase("joined", "put", clients, lambda n: fleet.batches(f"new{n}"))
    fleet.phase("get newest", "get", clients, lambda n: fleet.batches(f"new{n}"))


def restart(fleet: Fleet, options: Options) -> None:
    """Drains and restarts each data node in turn."""
    clients = fleet.clients()
    fleet.phase("put", "put", clients, fleet.batches)
    for node in fleet.nodes:
        _drain(fleet, node)
        fleet.cluster.restart(node)
        retry(f"{RAFT_ADMIN} node drain {node} --undo && {RAFT_ADMIN} health")
        retry(f"""! {RAFT_ADMIN} status -o json | grep -q '"short_values": *[1-9]'""")
    fleet.phase("get", "get", clients, fleet.batches)


def retire(fleet: Fleet, options: Options) -> None:
    """Drains, decommissions and stops one data node: by default one of three, which are a quarter full."""
    clients = fleet.clients()
    fleet.phase("put", "put", clients, fleet.batches)
    _drain(fleet, FIRST_NODE)
    fleet.note("decommission", sh(f"{RAFT_ADMIN} node decommission {FIRST_NODE} --yes"))
    fleet.cluster.stop(FIRST_NODE)
    fleet.phase("get", "get", clients, fleet.batches)


def grey(fleet: Fleet, options: Options) -> None:
    """Two calls a second from each client: before, during and after a --fault."""
    clients = fleet.clients()
    if "leader" in options.fault:
        retry(f"{RAFT_ADMIN} leader transfer --group 0 --to 1 && {RAFT_ADMIN} leader transfer --group 1 --to 2")
        time.sleep(LEADER_GRACE_SECONDS)
    fleet.phase("put before", "put", clients, fleet.batches)
    fleet.phase("get before", "get", clients, fleet.batches)
    fleet.network.set_fault(options.fault)
    fleet.phase("put during", "put", clients, lambda n: fleet.batches(f"during{n}"), period=0.5)
    fleet.phase("get during", "get", clients, fleet.batches, period=0.5)
    if options.store in ("quarry", "engine"):
        fleet.note("health", sh(f"ip netns exec h{FIRST_CLIENT} {RAFT_ADMIN} health 2>&1 || true"))
    fleet.network.set_fault("none")
    time.sleep(RECOVERY_SECONDS)
    fleet.phase("get after", "get", clients, fleet.batches)


def mixed(fleet: Fleet, options: Options) -> None:
    """One client gets single blocks: alone, while the others save objects, and while they load them."""
    reader, others = fleet.clients([FIRST_CLIENT - 1]), fleet.clients()
    fleet.phase("put", "put", reader, fleet.batches)
    blocks = [[key] for keys in zip(*fleet.batches(0), strict=True) for key in keys][:60]
    fleet.phase("alone", "get", reader, lambda _: blocks, period=0.05)
    verbs: list[Verb] = ["save", "load"]
    for verb in verbs:
        jobs = [other.work(verb, [[f"{other.host}/{at}"] for at in range(4)]) for other in others]
        fleet.phase(f"during {verb}s", "get", reader, lambda _: blocks, period=0.05)
        calls = [call for job in jobs for call in job.result(TIMEOUT)]
        fleet.note(f"{verb}s done", sum(all(call.done) for call in calls) / len(calls))


def _save(fleet: Fleet, clients: list[Worker]) -> None:
    # A first save mostly measures how fast the kernel supplies fresh memory, which a node in service has touched.
    fleet.phase("warm-up", "save", clients, lambda n: [[f"warm-up{n}"]])
    fleet.phase("save", "save", clients, lambda n: [[f"rank{n}"]])


def _drain(fleet: Fleet, node: int) -> None:
    began = time.monotonic()
    fleet.cluster.drain(node)
    fleet.note(f"drain {node}", {"seconds": round(time.monotonic() - began, 1)})


def _write_to_origin(key: str, options: Options) -> None:
    if options.store == "quarry":
        (ORIGIN / key).write_bytes(bytes(options.object * MIB))


@dataclass(frozen=True)
class Scenario:
    run: Callable[[Fleet, Options], None]
    stores: tuple[str, ...]
    defaults: Options = field(default_factory=Options)


_ALL = ("quarry", "engine", "mooncake", "sockets")
_WITH_OBJECTS = ("quarry", "sockets")
_QUARRY = ("quarry", "engine")
_THREE_NODES = Options(nodes=3, clients=3, region=256)
SCENARIOS = {
    "scale": Scenario(scale, _ALL),
    "hot": Scenario(hot, _ALL),
    "save": Scenario(save, _WITH_OBJECTS),
    "checkpoint": Scenario(checkpoint, _WITH_OBJECTS),
    "local": Scenario(local, _WITH_OBJECTS),
    "grow": Scenario(grow, _ALL),
    "restart": Scenario(restart, _QUARRY),
    "retire": Scenario(retire, _QUARRY, _THREE_NODES),
    "grey": Scenario(grey, _ALL),
    "mixed": Scenario(mixed, _WITH_OBJECTS),
}
