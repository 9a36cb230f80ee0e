"""Plans the reads of many ranges, without I/O."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias

from .._native import PAGE_BYTES

Bounds: TypeAlias = tuple[int | None, int | None]
"""The start and the end of a range, as in a slice."""

GAP_BYTES_MAX = 256 << 10
"""Reading this much in vain is cheaper than another request."""
MERGED_BYTES_MAX = 4 * PAGE_BYTES


class Read(NamedTuple):
    span: range
    serves: list[int]
    """The indexes of the ranges within `span`."""

    def cut(self, data: bytes, wanted: range) -> bytes:
        """Returns the range `wanted` of the object, given the `data` of this read."""
        return data[wanted.start - self.span.start : wanted.stop - self.span.start]


def by_path(paths: list[str], starts: Any, ends: Any) -> dict[str, dict[int, Bounds]]:
    """Groups the arguments of `cat_ranges` by object. Each range keeps its index in the call."""
    if not isinstance(paths, list):
        raise TypeError("paths must be a list")
    # A single start or end applies to every path.
    starts, ends = (it if isinstance(it, Iterable) else [it] * len(paths) for it in (starts, ends))

    groups: dict[str, dict[int, Bounds]] = {}
    for index, (path, start, end) in enumerate(zip(paths, starts, ends, strict=True)):
        groups.setdefault(path, {})[index] = start, end
    return groups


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
