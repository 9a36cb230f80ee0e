"""Turns the items of one rank's load into ranges, and reads one batch of them while it copies another.

An item is a slice of a saved tensor, or some pickled bytes. Torch's planner supplies the tensor to fill
(`resolve_tensor`), and gets it back afterwards (`commit_tensor`). A saved tensor is a zip archive within a file. If the
place of its elements is known, only the wanted ones are read: straight into the planner's tensor if type and layout
match, and otherwise through the arena, a buffer with one half for each batch. Any other archive is read whole, and
torch decodes it.
"""

import io
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.distributed.checkpoint import DefaultLoadPlanner
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlanner, ReadItem

from .._core import device
from .._core.buffers import shared
from .._native import PAGE_BYTES
from ..errors import IntegrityError, InvalidArgumentError
from . import _format
from ._arena import HALF_BYTES
from ._format import EDGE_BYTES, PIECE_BYTES, Elements
from ._scatter import Range, Scatter
from ._storage import has_methods_of

_BATCH_BYTES_MAX = 128 << 20
"""Two batches bound the tensors that a planner has allocated and not yet got back."""
_ALIGN = 64


@dataclass
class _Batch:
    ranges: list[Range] = field(default_factory=list)
    reads: list[Future[None]] = field(default_factory=list)
    actions: list[Callable[[], object]] = field(default_factory=list)
    """The copies and calls of the planner that run, in order, once the reads have ended."""
    addresses: set[int] = field(default_factory=set)
    """The addresses of the planner's tensors that the batch fills."""


class Load:
    """Reads items whose `_StorageInfo` is in `infos`. The planner is called only on the caller's thread."""

    def __init__(self, scatter: Scatter, arena: memoryview, infos: Mapping[Any, Any], planner: LoadPlanner) -> None:
        self._scatter = scatter
        self._infos = infos
        self._planner = planner
        self._is_batched = _resolves_in_batches(planner)
        self._elements: dict[Any, Elements | None] = {}
        self._halves = [arena[:HALF_BYTES], arena[HALF_BYTES:]]
        self._previous = _Batch()
        self._batch = _Batch()
        self._bytes = self._buffered_bytes = 0

    def run(self, items: list[ReadItem]) -> None:
        # Ranks that need the same pages ask for them in the same order, and so share the reads of the disk.
        located = [(item, self._infos[item.storage_index]) for item in items]
        located.sort(key=lambda pair: (pair[1].relative_path, pair[1].offset))
        for item, info in located:
            self._look_for_elements(item, info)
        self._flush()
        for item, info in located:
            if elements := self._elements.get(item.storage_index):
                self._add_elements(item, info, elements)
            else:
                data = self._buffer(info.relative_path, info.offset, info.length)
                self._batch.actions.append(partial(self._decode, item, info, data))
        self._flush()

    def _look_for_elements(self, item: ReadItem, info: Any) -> None:
        """Locates a tensor's elements: by the note of Quarry's writer, or by reading both ends of the archive."""
        if item.type == LoadItemType.BYTE_IO or getattr(info, "transform_descriptors", None):
            return
        if recorded := getattr(info, _format.ELEMENTS_ATTRIBUTE, None):
            self._elements[item.storage_index] = Elements(*recorded)
        elif info.length > PAGE_BYTES and item.storage_index not in self._elements:
            # Another writer saved it. A shorter archive costs no more to read whole.
            self._elements[item.storage_index] = None
            self._make_room(2 * EDGE_BYTES)
            head = self._buffer(info.relative_path, info.offset, EDGE_BYTES)
            tail = self._buffer(info.relative_path, info.offset + info.length - EDGE_BYTES, EDGE_BYTES)
            self._batch.actions.append(
                lambda: self._elements.update({item.storage_index: _format.find_elements(head, tail, info.length)})
            )

    def _add_elements(self, item: ReadItem, info: Any, elements: Elements) -> None:
        # A tensor without memory does the arithmetic of strides.
        stored = torch.empty(elements.shape, dtype=elements.dtype, device="meta")
        if elements.offset + stored.nbytes > info.length:
            raise IntegrityError(f"the archive of {item.storage_index.fqn} is shorter than its tensor")
        wanted = _narrow(stored, item)
        base = info.offset + elements.offset
        if self._is_batched:
            self._add_target(item, info.relative_path, base, wanted)
        elif wanted.nbytes > PIECE_BYTES:
            # The planner gets each tensor back before it is asked for the next.
            self._flush()
            self._add_target(item, info.relative_path, base, wanted)
            self._flush()
        else:
            # Small tensors wait in buffers instead, so that they still share their reads.
            whole = self._add_whole(info.relative_path, base, wanted)
            self._batch.actions.append(partial(self._deliver, item, whole))
        if self._bytes >= _BATCH_BYTES_MAX or self._buffered_bytes >= HALF_BYTES:
            self._advance()

    def _add_target(self, item: ReadItem, name: str, base: int, wanted: Any) -> None:
        """Reads into the planner's tensor, which an action commits."""
        target = self._resolve(item, wanted)
        if _format.is_dense(target):
            # Tied weights share their memory, and a read verifies its bytes where they land. Two reads into the
            # same memory must therefore not run at once.
            if target.data_ptr() in self._batch.addresses or target.data_ptr() in self._previous.addresses:
                self._flush()
            self._add_tensor(name, base, wanted, target)
            self._batch.addresses.add(target.data_ptr())
        else:
            # A subclass may support no views, so it gets one copy.
            whole = self._add_whole(name, base, wanted)
            self._batch.actions.append(partial(target.copy_, whole))
        self._batch.actions.append(partial(self._planner.commit_tensor, item, target))

    def _add_whole(self, name: str, base: int, wanted: Any) -> Any:
        """Returns a new tensor that has the elements when the actions of the current batch run."""
        whole = torch.empty(wanted.shape, dtype=wanted.dtype, device="cpu")
        self._add_tensor(name, base, wanted, whole)
        self._count_buffered(whole.nbytes)
        return whole

    def _add_tensor(self, name: str, base: int, wanted: Any, target: Any) -> None:
        """Plans the reads that fill `target`.

        `wanted` is a view without memory. Its offset and strides select among the elements that start at byte `base` of
        the file `name`.
        """
        if not wanted.numel():
            return
        if wanted.is_contiguous() and wanted.dtype == target.dtype and _format.is_plain(target):
            self._add(Range(name, base + wanted.storage_offset() * wanted.itemsize, shared(target)))
            return
        for source, piece in _split(wanted, target):
            data = self._buffer(name, base + source.storage_offset() * source.itemsize, _span_bytes(source))
            view = torch.frombuffer(data, dtype=source.dtype).as_strided(source.shape, source.stride())
            self._batch.actions.append(partial(device.copy, [(piece, view)]))

    def _decode(self, item: ReadItem, info: Any, data: memoryview) -> None:
        archive = data.tobytes()
        if descriptors := getattr(info, "transform_descriptors", None):
            from torch.distributed.checkpoint.filesystem import _StorageReaderTransforms

            archive = _StorageReaderTransforms().transform_load_stream(item, descriptors, io.BytesIO(archive)).read(-1)
        if item.type == LoadItemType.BYTE_IO:
            self._planner.load_bytes(item, io.BytesIO(archive))
        else:
            self._deliver(item, _narrow(_format.load(archive), item))

    def _deliver(self, item: ReadItem, tensor: Any) -> None:
        target = self._resolve(item, tensor)
        target.copy_(tensor)
        self._planner.commit_tensor(item, target)

    def _resolve(self, item: ReadItem, wanted: Any) -> Any:
        target = self._planner.resolve_tensor(item).detach()
        if wanted.shape != target.shape:
            found = f"{tuple(wanted.shape)} in the checkpoint and {tuple(target.shape)} here"
            raise InvalidArgumentError(f"a slice of {item.storage_index.fqn} has the shape {found}")
        return target

    def _buffer(self, name: str, start: int, length: int) -> memoryview:
        """Returns memory that has the range when the actions of the current batch run, and no longer."""
        self._make_room(length)
        if length <= HALF_BYTES:
            view = self._halves[0][self._buffered_bytes :][:length]
        else:
            view = shared(torch.empty(length, dtype=torch.uint8, device="cpu"))
        self._count_buffered(length)
        self._add(Range(name, start, view))
        return view

    def _make_room(self, length: int) -> None:
        if self._buffered_bytes + length > HALF_BYTES:
            self._advance()

    def _count_buffered(self, length: int) -> None:
        self._buffered_bytes += length + -length % _ALIGN

    def _add(self, wanted: Range) -> None:
        self._batch.ranges.append(wanted)
        self._bytes += len(wanted.view)

    def _advance(self) -> None:
        """Starts the reads of the current batch, and meanwhile finishes the previous one."""
        self._batch.reads = self._scatter.start(self._batch.ranges)
        for read in self._previous.reads:
            read.result()
        for action in self._previous.actions:
            action()
        self._previous, self._batch = self._batch, _Batch()
        self._halves.reverse()
        self._bytes = self._buffered_bytes = 0

    def _flush(self) -> None:
        """Finishes both batches."""
        self._advance()
        self._advance()


def _resolves_in_batches(planner: LoadPlanner) -> bool:
    """Whether the planner may hand out several tensors before it gets one back. Older releases of torch do not say."""
    is_default = has_methods_of(planner, DefaultLoadPlanner, "resolve_tensor", "commit_tensor")
    return bool(getattr(planner, "supports_batched_resolve", is_default))


def _narrow(stored: Any, item: ReadItem) -> Any:
    """Returns the slice of a saved tensor that `item` asks for."""
    for dimension, (start, length) in enumerate(zip(item.storage_offsets, item.lengths, strict=True)):
        if length != stored.size(dimension):
            stored = stored.narrow(dimension, start, length)
    return stored


def _span_bytes(view: Any) -> int:
    """The bytes from the first element of `view` to its last."""
    last = sum((size - 1) * stride for size, stride in zip(view.shape, view.stride(), strict=True))
    return int((last + 1) * view.itemsize)


def _split(source: Any, target: Any) -> Iterator[tuple[Any, Any]]:
    """Cuts both alike, until each piece of `source` spans at most `PIECE_BYTES`."""
    if _span_bytes(source) <= PIECE_BYTES:
        yield source, target
    elif rows := PIECE_BYTES // (source.stride(0) * source.itemsize):
        yield from zip(source.split(rows), target.split(rows), strict=True)
    else:
        for row in range(len(source)):
            yield from _split(source[row], target[row])
