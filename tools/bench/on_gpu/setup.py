"""The sizes of a run, and the clusters and servers that have them."""

import os
import shutil
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import quarry_store
from quarry_store import Client
from random_qwen import QWEN3_8B, TINY, Qwen
from support import MIB
from vllm_on_device import LOGS, DeviceServer

from .report import note

_REGION_BYTES_MIN = 256 * MIB
_EXTENT_BYTES = 64 * MIB
_CALL_SECONDS = 60


@dataclass(frozen=True)
class Size:
    device: str
    model: Qwen
    hit_tokens: tuple[int, ...]
    """Each is a whole number of chunks."""
    cold_tokens: int
    cold_prompts: int
    """The prompts that arrive at once."""
    cache_tokens: int
    """The capacity of a server's cache on the device."""
    job_seconds: int


FULL = Size("cuda", QWEN3_8B, (4096, 32000), cold_tokens=8000, cold_prompts=6, cache_tokens=80_000, job_seconds=300)
SMALL = Size("cpu", TINY, (256, 1024), cold_tokens=300, cold_prompts=2, cache_tokens=8192, job_seconds=1500)


@dataclass(frozen=True)
class Setup:
    size: Size
    parts: set[str]
    data_nodes: int
    model_folder: Path
    temporary: Path

    def start_cluster(self, cleanup: ExitStack, name: str, memory_bytes: float) -> Client:
        """The servers that start later find it too. Its clients take the local path, unless `QUARRY_LOCAL_PATH=off`."""
        folder = self.temporary / name
        cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        cleanup.callback(_keep_logs, folder)
        # A node in service has touched its memory.
        os.environ["QUARRY_MEMORY__POPULATE"] = "true"
        extents = int(memory_bytes / self.data_nodes / _EXTENT_BYTES) + 1
        region_bytes = max(extents * _EXTENT_BYTES, _REGION_BYTES_MIN)
        cluster = cleanup.enter_context(quarry_store.up(folder, data_nodes=self.data_nodes, memory=region_bytes))
        del os.environ["QUARRY_MEMORY__POPULATE"]
        os.environ["QUARRY_CLUSTER"] = str(cluster.file)
        note(f"the cluster {name} has {self.data_nodes} data nodes of {region_bytes // MIB} MiB")
        return cleanup.enter_context(cluster.connect(timeout=_CALL_SECONDS))

    def start_server(
        self, cleanup: ExitStack, name: str, *flags: str, environment: Mapping[str, str] | None = None
    ) -> DeviceServer:
        return DeviceServer(
            cleanup,
            f"bench-{name}",
            self.model_folder,
            *flags,
            device=self.size.device,
            kv_bytes=self.size.cache_tokens * self.size.model.kv_bytes_per_token,
            prompt_tokens_max=max(self.size.hit_tokens),
            environment=environment or {},
        )


def _keep_logs(cluster: Path) -> None:
    for log in cluster.glob("*/log"):
        shutil.copy(log, LOGS / f"bench-{cluster.name}-{log.parent.name}.log")
