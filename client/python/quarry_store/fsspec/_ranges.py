"""Plans the reads of many ranges of one object."""

from collections.abc import Sequence
from typing import NamedTuple

from .._native import PAGE_BYTES

GAP_BYTES_MAX = 256 << 10
"""Reading this much in vain is cheaper than another request, for which a data node verifies a whole page."""
MERGED_BYTES_MAX = 4 * PAGE_BYTES


class Read(NamedTuple):
    span: range
    serves: list[int]
    """The indexes of the ranges within `span`."""


def plan(spans: Sequence[range]) -> list[Read]:
    """Merges nearby short ranges. A long one stays alone, because cutting it out of a merged read would copy it."""
    reads = [Read(span, [index]) for index, span in enumerate(spans) if len(span) >= PAGE_BYTES]
    merged: list[Read] = []
    for _, index in sorted((span.start, index) for index, span in enumerate(spans) if 0 < len(span) < PAGE_BYTES):
        span = spans[index]
        last = merged[-1] if merged else None
        if last and span.start - last.span.stop <= GAP_BYTES_MAX and span.stop - last.span.start <= MERGED_BYTES_MAX:
            last.serves.append(index)
            merged[-1] = Read(range(last.span.start, max(last.span.stop, span.stop)), last.serves)
        else:
            merged.append(Read(span, [index]))
    return reads + merged
