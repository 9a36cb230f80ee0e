"""One cell of the sweep: when its calls start, and whether its figures are acceptable. It does no I/O."""

from dataclasses import dataclass, field
from typing import Literal

from fleet.options import MIB, OBJECT_COPIES

Operation = Literal[
    "save", "load", "durable put", "cache put", "block store", "S3 put", "S3 get", "publish", "follow", "put", "get"
]
READS = ("load", "S3 get", "follow", "get")
# These use a namespace of the class `memory`. Their readers all read the same bytes.
IN_MEMORY = ("publish", "follow", "put", "get")
BOTTLENECKS = ("links", "disks")
VALUE_BYTES, CALL_VALUES = 256 << 10, 16
# Calls of values arrive for twice their timeout, so that late calls meet the remains of failed ones.
VALUE_SECONDS = 20
# A cell falls beyond these bounds. They are loose enough for a machine that has other work.
USEFUL_MIN, BYTES_PER_COPY_MAX, EVICTED_MAX, STORED_MIN = 0.7, 1.15, 0.2, 0.9


@dataclass(frozen=True)
class Workload:
    meaning: str
    operation: Operation
    # How often a byte must pass the bottleneck.
    copies: int
    bottlenecks: tuple[str, ...] = BOTTLENECKS

    @property
    def is_write(self) -> bool:
        return self.operation not in READS

    @property
    def has_deadline(self) -> bool:
        """Calls with a short timeout may fail under overload. All other transfers must wait instead."""
        return self.operation in ("durable put", "cache put", "block store")


WORKLOADS = {
    "save": Workload("each caller saves an object", "save", OBJECT_COPIES),
    "load": Workload("each loads its object from the journals", "load", 1),
    "origin": Workload("each loads its object from the origin, a folder on the nodes' disks", "load", 1),
    "gateway-put": Workload("each puts an object through one gateway's socket, without retries", "S3 put", 2),
    "gateway-get": Workload("each gets its object in that way", "S3 get", 1),
    "repair": Workload("saves while a lost node's pages are copied, which counts as useful", "save", OBJECT_COPIES),
    "full-cache": Workload("saves beside a full KV cache, into which an engine stores", "save", OBJECT_COPIES),
    "durable": Workload("batches of durable values", "durable put", OBJECT_COPIES),
    "cache": Workload("batches of cache values", "cache put", 1, ("links",)),
    "blocks": Workload("engines' stores, within their budget", "block store", 1, ("links",)),
    "publish": Workload("each publishes a model of its own", "publish", OBJECT_COPIES, ("links",)),
    "follow": Workload("all read one version of live weights", "follow", 1, ("links",)),
    "put-many": Workload("each puts one large batch of values, with time to spare", "put", OBJECT_COPIES, ("links",)),
    "get-many": Workload("all get one such batch", "get", 1, ("links",)),
}


@dataclass(frozen=True)
class Figures:
    useful: float
    wire: float
    disk: float
    calls: int
    slowest_s: float
    cpu_s: float
    cpu_idle: float
    # The number of failed calls with each kind of message.
    errors: dict[str, int]
    # The figures that only one workload has.
    more: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Cell:
    name: str
    bottleneck: str
    load: float
    callers: int
    object_mib: int
    # The payload that the bottleneck carries.
    mib_s: float
    # The size of the values in a large batch.
    value_mib: int = 1
    # Whether the callers' credentials are limited to their namespaces, so that the nodes serve their reads.
    is_limited: bool = False

    @property
    def workload(self) -> Workload:
        return WORKLOADS[self.name]

    @property
    def label(self) -> str:
        return f"{self.name}-{self.bottleneck}-{self.load:g}"

    @property
    def call_bytes(self) -> int:
        return CALL_VALUES * VALUE_BYTES if self.workload.has_deadline else self.object_mib * MIB

    @property
    def period(self) -> float:
        """Call n starts after n periods, whether or not earlier calls have ended. The callers take turns."""
        return self.call_bytes / (self.load * self.mib_s * MIB)

    @property
    def calls(self) -> int:
        return max(1, round(VALUE_SECONDS / self.period)) if self.workload.has_deadline else self.callers

    @property
    def patience(self) -> float:
        """The seconds after which a call that still runs counts as failed."""
        ideal = VALUE_SECONDS if self.workload.has_deadline else self.calls * self.period * max(self.load, 1)
        return 2 * ideal + 30

    def useful(self, done_bytes: float, seconds: float) -> float:
        """The rate as a share of the bottleneck. The last call's period counts even if the call ends earlier."""
        return done_bytes / max(seconds, self.calls * self.period) / (self.mib_s * MIB)

    def faults(self, figures: Figures) -> list[str]:
        may_shed = self.workload.has_deadline and self.load >= 1
        checks = {
            "rate": figures.useful >= USEFUL_MIN * min(self.load, 1),
            "failures": may_shed or not figures.errors,
            "bytes": may_shed or figures.wire <= BYTES_PER_COPY_MAX * self.workload.copies,
            "eviction": figures.more.get("evicted", 0) <= EVICTED_MAX,
            "KV stores": figures.more.get("stored", 1) >= STORED_MIN,
        }
        return [name for name, holds in checks.items() if not holds]
