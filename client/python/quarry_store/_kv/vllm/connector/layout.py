"""Cuts one rank's part of a chunk into values, and derives from the ranks' reports what all of them store.

A value is one KV head of a chunk if vLLM certifies that a head's bytes are the same for any number of ranks. All
tensor-parallel sizes then share it. Otherwise a value is one rank's whole part. A *shard* ends a value's name, and
says which head or rank it is.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorHandshakeMetadata
from vllm.v1.kv_offload.base import LoadStoreSpec

from ....errors import ConfigurationError
from ...identity.plain import NamedList, plain

_HEAD, _RANK = "/h", "/r"
# The scheduler's process may have another card or none, so these parts of the identity come from the ranks.
_OF_THE_HOST = ("device", "encoding", "release", "variables")


@dataclass(frozen=True)
class Layout:
    shards: tuple[str, ...]
    value_bytes: tuple[int, ...]
    """For each group of layers. A value holds its layers in turn, and each layer its blocks."""
    writers: int = 1
    """The number of ranks with these very bytes. They take turns to store them."""
    writer_index: int = 0

    @property
    def row_bytes(self) -> int:
        return max(self.value_bytes) * len(self.shards)

    def is_writer(self, name: bytes) -> bool:
        # vLLM's key ends with four bytes for the group, which follow its hash.
        return name[-5] % self.writers == self.writer_index


@dataclass
class Report(KVConnectorHandshakeMetadata):
    """What a rank sends to the scheduler at the start."""

    rank: int
    layout: Layout
    blocks_per_chunk: int
    namespace: str
    pool_rows: int
    description: dict[str, Any]
    view_of_files: str


@dataclass
class Names(LoadStoreSpec):
    """The chunks of a job, which the scheduler sends to every rank."""

    names: list[bytes]
    seconds: float | None = None
    """A load that would take longer than this is given up."""


def choose_layout(spec: Any, kv_cache_config: Any, caches: Any) -> Layout:
    """`spec` is the `OffloadingSpec` of a rank, and `caches` are its `CanonicalKVCaches`."""
    groups = [kv_cache_config.kv_cache_groups[it.group_id] for it in spec.config.groups]
    head_counts = {getattr(it, "num_kv_heads", None) for group in groups for it in group.kv_cache_specs.values()}
    places = {_place(ref) for refs in caches.group_data_refs for ref in refs}

    def value_bytes(shards: int) -> tuple[int, ...]:
        # A stage of a pipeline may have no layer of a group. Its value only says that it has seen the chunk.
        pages = [sum(ref.page_size_bytes for ref in refs) for refs in caches.group_data_refs]
        return tuple(max(it // shards * spec.blocks_per_chunk, 1) for it in pages)

    heads, place = next(iter(head_counts)), next(iter(places))
    is_uniform = len(head_counts) == len(places) == 1
    # In any other layout, the heads of a page are interleaved.
    if not (is_uniform and heads and place and (heads == 1 or spec.config.kv_cache_layout == "LBHNC")):
        return Layout((f"{_RANK}{spec.config.parallel.rank}",), value_bytes(1))

    index, writers, writer_index = place
    shards = tuple(f"{_HEAD}{index * heads + it}" for it in range(heads))
    return Layout(shards, value_bytes(heads), writers, writer_index)


def _place(ref: Any) -> tuple[int, int, int] | None:
    """Which slice of a layer's heads a page holds, with the number of its writers and this rank's turn."""
    mapping = ref.mapping
    if mapping is None or not mapping.parallelism_agnostic or len(mapping.runs) != 1:
        return None
    (run,) = mapping.runs
    if run.fragment_size != ref.page_size_bytes:
        return None
    return run.canonical_offset // run.fragment_size, mapping.num_writers, mapping.writer_index


def check_ranks(reports: Sequence[Report], world_size: int, blocks_per_chunk: int, namespace: str) -> None:
    """Each node of an instance has a command line of its own."""
    if len(reports) != world_size:
        raise ConfigurationError(
            f"only {len(reports)} of {world_size} ranks run QuarryConnector: "
            "give all nodes the same --kv-transfer-config"
        )
    for it in reports:
        if (it.blocks_per_chunk, it.namespace) != (blocks_per_chunk, namespace):
            raise ConfigurationError(
                f"rank {it.rank} has the namespace {it.namespace!r} and chunks of {it.blocks_per_chunk} blocks, but "
                f"the scheduler has {namespace!r} and {blocks_per_chunk}: give all nodes the same --kv-transfer-config"
            )


def values_of_chunk(reports: Sequence[Report]) -> dict[str, tuple[int, ...]]:
    """The shards of all ranks, each with its sizes."""
    return dict(sorted((shard, it.layout.value_bytes) for it in reports for shard in it.layout.shards))


def describe_ranks(own: dict[str, Any], spec: Any, parallel: Any, reports: Sequence[Report]) -> dict[str, Any]:
    """Completes the scheduler's description `own` with the ranks' and with the arrangement of a chunk."""
    parts = dict(own)
    # Only the scheduler hashes tokens.
    for name in own.keys() - {"hash_seed"}:
        first, *others = (it.description.get(name) for it in reports)
        if any(it != first for it in others):
            parts[name] = [first, *others]
        elif name in _OF_THE_HOST:
            parts[name] = first

    config, values = spec.config, values_of_chunk(reports)
    chunks = {"groups": config.groups, "cache": config.cache, "dtype": config.model.dtype, "values": values}
    chunks["layout"] = config.kv_cache_layout
    if not all(shard.startswith(_HEAD) for shard in values):
        chunks["ranks"] = NamedList(
            tensor_parallel_size=config.parallel.tp_size,
            pipeline_parallel_size=config.parallel.pp_size,
            decode_context_parallel_size=config.parallel.dcp_size,
        )
        chunks["interleave"] = parallel.cp_kv_cache_interleave_size
    return parts | {"chunks": plain(chunks)}
