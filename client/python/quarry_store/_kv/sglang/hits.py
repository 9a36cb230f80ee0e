"""Decides which prefixes of a prompt SGLang can restore from the pages that exist, and which pages it then loads.

A page here is SGLang's state for a fixed number of tokens. Beside the KV pool, a model may have further pools of
pages. A `PoolTransfer` describes one of them, and its hit policy says which pages a prefix needs:

- `ALL_PAGES`: every page.
- `TRAILING_PAGES`: only the last few, its window, as with sliding-window attention.
- `BLOCK_GROUPS`: one entry for each whole group of `block_pages` pages.
"""

from collections.abc import Sequence

from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolTransfer


def leading(found: Sequence[bool]) -> int:
    """The number of pages before the first miss."""
    return [*found, False].index(False)


def needed_pages(transfer: PoolTransfer, length: int) -> range:
    """The pages of a pool that SGLang loads for a prefix of `length` pages."""
    if transfer.hit_policy == PoolHitPolicy.ALL_PAGES:
        return range(length)
    if transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES:
        return range(max(0, length - _window(transfer)), length)
    if transfer.hit_policy == PoolHitPolicy.BLOCK_GROUPS:
        # A group of pages is stored under the hash of its last one.
        return range(_group(transfer) - 1, length, _group(transfer))
    raise ValueError(f"unknown hit policy {transfer.hit_policy!r}")


def candidate_pages(transfer: PoolTransfer, length: int) -> range:
    """The pages of a pool that any prefix of up to `length` pages needs."""
    if transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES:
        return range(length)
    return needed_pages(transfer, length)


def restorable_lengths(transfer: PoolTransfer, found: Sequence[bool]) -> list[int]:
    """The lengths of the prefixes that a pool can restore, in ascending order. `found` covers its candidate pages."""
    if transfer.hit_policy != PoolHitPolicy.TRAILING_PAGES:
        step = _group(transfer) if transfer.hit_policy == PoolHitPolicy.BLOCK_GROUPS else 1
        return [step * (index + 1) for index in range(leading(found))]
    lengths = []
    found_in_a_row = 0
    for length, is_found in enumerate(found, start=1):
        found_in_a_row = found_in_a_row + 1 if is_found else 0
        if found_in_a_row >= min(length, _window(transfer)):
            lengths.append(length)
    return lengths


def _window(transfer: PoolTransfer) -> int:
    """In a lookup, the transfer has one placeholder key for each page of the window."""
    return max(1, len(transfer.keys or ()))


def _group(transfer: PoolTransfer) -> int:
    return max(1, int(transfer.block_pages))
