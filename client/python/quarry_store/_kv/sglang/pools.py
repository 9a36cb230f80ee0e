"""Maps the pages of one of SGLang's host pools to blocks.

This uses only the calls that all pools have, so a new kind of pool needs no code here. A pool is accepted if the bytes
that it hands out for a page are all the bytes that it counts for a page.

Pages and slots are SGLang's here: a slot holds the state of one token, and a page is `page_size` slots. Tensor
parallelism (`tp`) gives each rank a share of the attention heads. With the setting `tp_lcm_size`, servers with
different numbers of ranks cut their pages into the same shares, and so can use each other's blocks.
"""

import json
import logging
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig, PoolName
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

from ...blocks import BlockClient, BlockKey, memory_at
from ...errors import ConfigurationError
from ..identity.plain import NamedList
from .compat import SGLANG, buffers_of, is_rank_replicated, is_stored_by_every_rank
from .config import card_for
from .keys import Scope

# How a pool says that it lacks a call, in its layout or on this rank.
_UNSUPPORTED = (AssertionError, AttributeError, NotImplementedError, RuntimeError, TypeError, ValueError)

_logger = logging.getLogger("quarry_store")


class Pool:
    """A pool whose pages Quarry reads and writes in place. A page is one block, or one for each slice of its heads."""

    def __init__(self, name: str, host: HostKVCache, shares: Sequence[object]) -> None:
        """`shares` has an entry for each block of a page, which names its share of the tensor-parallel group."""
        self.host = host
        self.blocks_per_page = len(shares)
        first_page = self.blocks(1, torch.arange(host.page_size))
        self.page_bytes = sum(part.nbytes for block in first_page for part in block)
        tag = getattr(host, "storage_format_tag", None)
        page = NamedList(name=name, kind=type(host).__name__, layout=host.layout, size=host.page_size, format=tag)
        layers = NamedList(first=getattr(host, "start_layer", None), count=getattr(host, "layer_num", None))
        # An indexer can be quantized beside KV that is not. Its pool then states the dtype of the KV too.
        card = card_for(getattr(host, "indexer_dtype", host.dtype))
        encoding = NamedList(dtype=str(host.dtype), compute_capability=card)
        self._labels = [
            json.dumps([page, encoding, layers, [part.nbytes for part in block], share])
            for share, block in zip(shares, first_page, strict=True)
        ]
        cut = next((share[1] for share in shares if isinstance(share, list)), None)
        self.summary = NamedList(layout=host.layout, page_size=host.page_size, tp_size_or_lcm=cut)
        """For the identity: the layout, the page size, and the number of shares unless all ranks hold the same."""
        sizes = [part.nbytes for block in first_page[:1] for part in block]
        self.settings = {"page": page, "encoding": encoding, "layers": layers, "bytes": sizes, "shares": cut}
        """For the log: all that the keys contain of this pool, except for the number of a share."""

    def keys(self, client: BlockClient, scope: Scope, hashes: Sequence[str]) -> list[BlockKey]:
        """Returns the keys of the pages' blocks, in the order of `blocks`."""
        by_share = [client.keys(scope.prefix + label, hashes, group=scope.group) for label in self._labels]
        return list(chain.from_iterable(zip(*by_share, strict=True)))

    def buffers(self) -> list[torch.Tensor]:
        """The memory in which the blocks lie."""
        return [buffer for buffer in buffers_of(self.host) if buffer.nbytes]

    def blocks(self, pages: int, slots: torch.Tensor) -> list[list[memoryview]]:
        """Returns the parts of each block. `slots` has one entry per token, or per state."""
        views = [memory_at(address, size, self.host) for address, size in self._spans(pages, slots)]
        parts = len(views) // (pages * self.blocks_per_page)
        return [views[start : start + parts] for start in range(0, len(views), parts)]

    def accept(self, slots: torch.Tensor, blocks: Sequence[list[memoryview]], loaded: Sequence[bool]) -> None:
        """Completes a load into `blocks`. A pool that is written in place has nothing left to do."""

    def is_complete(self) -> bool:
        """Whether a page has the size that the pool states, lies within its buffers, and leaves none of them out."""
        spans = self._spans(1, torch.arange(self.host.page_size))
        covered = 0
        for buffer in self.buffers():
            start = buffer.data_ptr()
            inside = [size for address, size in spans if start <= address <= start + buffer.nbytes - size]
            if not inside or not buffer.is_contiguous():
                return False
            covered += sum(inside)
        return covered == self.page_bytes and self._has_stated_size()

    def _has_stated_size(self) -> bool:
        host = self.host
        if self.page_bytes // host.page_size == host.size_per_token:
            return True
        # Pools of compressed KV state the size of one layer's page instead.
        stated = host.size_per_token * host.layer_num
        return bool(self.page_bytes == stated == host.get_data_page(0).nbytes)

    def _spans(self, pages: int, slots: torch.Tensor) -> list[tuple[int, int]]:
        """Returns the address and the size of each buffer of these pages."""
        self._check(pages, slots)
        if self.blocks_per_page == 1:
            addresses, sizes = self.host.get_page_buffer_meta(slots)
        else:
            addresses, sizes = self.host.get_split_heads_page_buffer_meta(slots, self.blocks_per_page)
        return list(zip(_flat(addresses), _flat(sizes), strict=True))

    def _check(self, pages: int, slots: torch.Tensor) -> None:
        if len(slots) != pages * self.host.page_size:
            raise ValueError(f"{len(slots)} slots do not hold {pages} pages of {self.host.page_size}")


class _CopiedPool(Pool):
    """A pool that has no addresses for its pages, but copies them in and out."""

    def buffers(self) -> list[torch.Tensor]:
        return []

    def blocks(self, pages: int, slots: torch.Tensor) -> list[list[memoryview]]:
        self._check(pages, slots)
        copies = [self.host.get_data_page(slot).clone() for slot in slots[:: self.host.page_size].tolist()]
        return [[memory_at(copy.data_ptr(), copy.nbytes, copy)] for copy in copies]

    def accept(self, slots: torch.Tensor, blocks: Sequence[list[memoryview]], loaded: Sequence[bool]) -> None:
        dtype = self.host.get_data_page(0).dtype
        for slot, [page], is_loaded in zip(slots[:: self.host.page_size].tolist(), blocks, loaded, strict=True):
            if is_loaded:
                self.host.set_from_flat_data_page(slot, torch.frombuffer(page, dtype=dtype))

    def is_complete(self) -> bool:
        return self._has_stated_size()


class _EmptyPool(Pool):
    """A KV pool that only numbers the pages. The further pools hold all their bytes."""

    def buffers(self) -> list[torch.Tensor]:
        return []

    def blocks(self, pages: int, slots: torch.Tensor) -> list[list[memoryview]]:
        return []


def open_pool(name: str, host: HostKVCache, config: HiCacheStorageConfig) -> Pool:
    """Raises a `ConfigurationError` if Quarry cannot store the pool's pages completely."""
    refusal = f"the Quarry backend does not support the host pool {name!r} ({type(host).__name__})"
    if config.dcp_size > 1 or getattr(host, "shard_size", 1) > 1:
        raise ConfigurationError(
            f"{refusal}: this rank holds only a part of its pages. Remove --dcp-size and --enable-kv-cache-sharding."
        )
    if host.size_per_token == 0 and host.layer_num == 0:
        return _EmptyPool(name, host, [])

    share: object = [config.tp_rank, config.tp_size]
    if is_rank_replicated(config) and (name == PoolName.KV or not is_stored_by_every_rank(name, host)):
        if not isinstance(host, MHATokenToKVPoolHost):
            share = "replicated"
        elif config.tp_size > 1:
            raise ConfigurationError(
                f"{refusal}: each rank holds other attention heads, "
                f"but SGLang {SGLANG.version} stores only those of the first rank"
            )
    elif config.tp_lcm_size and config.tp_lcm_size > config.tp_size:
        pool = _with_split_heads(name, host, config)
        if pool is not None:
            return pool

    causes: list[str] = []
    for kind in (Pool, _CopiedPool):
        try:
            pool = kind(name, host, [share])
            if pool.is_complete():
                if causes:
                    _logger.warning("Quarry copies the pages of the host pool %r, which is slower: %s", name, causes[0])
                return pool
            causes.append(f"it hands out {pool.page_bytes} bytes, which are not provably a whole page")
        except _UNSUPPORTED as error:
            causes.append(repr(error))
    raise ConfigurationError(f"{refusal}. In place: {causes[0]}. As a copy: {causes[1]}.")


def _with_split_heads(name: str, host: HostKVCache, config: HiCacheStorageConfig) -> Pool | None:
    """Cuts a page into the blocks that the ranks of a server with `tp_lcm_size` ranks would store."""
    slices = config.tp_lcm_size // config.tp_size
    shares = [[config.tp_rank * slices + index, config.tp_lcm_size] for index in range(slices)]
    # A pool with a format of its own keeps the device's byte order, whatever its layout says.
    is_by_head = host.layout == "page_head" and not getattr(host, "storage_format_tag", None)
    if is_by_head and getattr(host, "head_num", 1) % slices == 0:
        try:
            if (pool := Pool(name, host, shares)).is_complete():
                return pool
        except _UNSUPPORTED:
            _logger.debug("The host pool %r cannot split its heads", name, exc_info=True)
    _logger.warning(
        "This server shares no blocks with other tensor-parallel sizes, because tp_lcm_size cannot split its host pool "
        "%r. That needs --hicache-mem-layout page_head, and a number of KV heads that tp_lcm_size divides.",
        name,
    )
    return None


def _flat(values: Sequence[Any]) -> Iterator[int]:
    """Some pools group the parts of a page, such as K and its scales."""
    for value in values:
        if isinstance(value, list | tuple):
            yield from value
        else:
            yield value
