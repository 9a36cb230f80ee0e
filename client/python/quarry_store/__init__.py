"""The Python client of Quarry, a value store that is written and read by RDMA.

`connect` reaches a cluster, and `up` starts one on this machine. The modules `lmcache`, `sglang` and `vllm` hold the
adapters for inference engines, and `dcp` and `huggingface` those for trainers.
"""

from . import _native
from ._cluster.client import AsyncClient, Client, connect, connect_async
from ._cluster.local import LocalCluster, LocalGateway, up
from ._core.stats import Stats
from ._namespace import AsyncNamespace, Namespace, Stat
from ._native import Value
from ._object_stat import ObjectStat
from ._objects.handles import AsyncObjects, Objects
from ._objects.multipart import AsyncMultipart, Multipart, MultipartStat, Part
from ._objects.reader import AsyncObjectReader, ObjectReader
from ._objects.run import AsyncRun, Checkpoint, Run
from ._objects.writer import AsyncObjectWriter, ObjectWriter
from ._pin import AsyncPin, Pin
from ._weights.handle import AsyncHeldVersion, AsyncWeights, HeldVersion, Reporter, Server, Version, Weights
from ._weights.slices import Slice, TensorInfo
from .errors import (
    AlreadyExistsError,
    BatchError,
    BatchUnavailableError,
    ClosedError,
    ConfigurationError,
    ConflictError,
    DeadlineError,
    IndeterminateError,
    IntegrityError,
    InvalidArgumentError,
    LostError,
    NamespaceForbiddenError,
    NamespaceNotFoundError,
    NoSpaceError,
    ObjectNotFoundError,
    OriginError,
    PinExpiredError,
    QuarryError,
    RefusedError,
    UnavailableError,
    UntrustedError,
    UploadError,
    UploadTimeoutError,
    VersionNotFoundError,
)

__version__ = _native.VERSION

__all__ = [
    "AlreadyExistsError",
    "AsyncClient",
    "AsyncHeldVersion",
    "AsyncMultipart",
    "AsyncNamespace",
    "AsyncObjectReader",
    "AsyncObjectWriter",
    "AsyncObjects",
    "AsyncPin",
    "AsyncRun",
    "AsyncWeights",
    "BatchError",
    "BatchUnavailableError",
    "Checkpoint",
    "Client",
    "ClosedError",
    "ConfigurationError",
    "ConflictError",
    "DeadlineError",
    "HeldVersion",
    "IndeterminateError",
    "IntegrityError",
    "InvalidArgumentError",
    "LocalCluster",
    "LocalGateway",
    "LostError",
    "Multipart",
    "MultipartStat",
    "Namespace",
    "NamespaceForbiddenError",
    "NamespaceNotFoundError",
    "NoSpaceError",
    "ObjectNotFoundError",
    "ObjectReader",
    "ObjectStat",
    "ObjectWriter",
    "Objects",
    "OriginError",
    "Part",
    "Pin",
    "PinExpiredError",
    "QuarryError",
    "RefusedError",
    "Reporter",
    "Run",
    "Server",
    "Slice",
    "Stat",
    "Stats",
    "TensorInfo",
    "UnavailableError",
    "UntrustedError",
    "UploadError",
    "UploadTimeoutError",
    "Value",
    "Version",
    "VersionNotFoundError",
    "Weights",
    "connect",
    "connect_async",
    "up",
]
