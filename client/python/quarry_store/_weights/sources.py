"""Brings one rank's slices to host memory as the version stores them: merged, cast, and surveyed on the way."""

import re
from collections.abc import Collection, Iterator
from typing import Any

import torch

from .._core import device
from .accidents import check_magnitude
from .adapters import merged
from .agreement import Place
from .contents import Contents, Weight
from .skeletons import kept_in_float32
from .survey import Survey
from .tensors import Stored, bytes_of, describe, is_wide_float

# Scales need their precision. So do the biases of routers, whose small differences choose the experts.
_NEVER_CAST = re.compile(r"(scale[^.]*|e_score_correction_bias|expert_bias)$")


class Sources:
    """Creating it reads no element."""

    def __init__(self, contents: Contents, dtype: Any, *, copies_all: bool) -> None:
        self._weights = contents.weights
        self._types = dict(_stored_types(contents, dtype))
        self._parts = {it.name: list(it.parts()) for it in self._weights}
        self.stored: list[Stored] = []
        self._copied: set[object] = set()
        for weight in self._weights:
            for cut, part in self._parts[weight.name]:
                own = Stored(cut.name, part, self._types[weight.name] or part.tensor.dtype)
                self.stored.append(own)
                if not own.is_usable or copies_all or weight.adapters:
                    self._copied.add(_key(own))
        self.description = describe(self.stored)
        self.places = [Place.of(weight.name, it) for weight in self._weights for it in weight.slices]

    def copy(self, copies: dict[object, Any], compared: Collection[int], *, force: bool) -> list[int]:
        """Fills `copies`, whose memory it reuses. Returns the checksums of the `places` with these indexes."""
        # Memory that this version does not need is freed before any is added.
        for key in copies.keys() - self._copied:
            del copies[key]
        for own in self.stored:
            if (key := _key(own)) in self._copied and key not in copies:
                copies[key] = device.on_host(own.slice.tensor.shape, own.dtype, own.slice.tensor.device)

        survey, stored, places = Survey(), iter(self.stored), iter(range(len(self.places)))
        for weight in self._weights:
            # Every rank gathers, also one without elements of this weight.
            updates = [it.gather() for it in weight.adapters]
            for whole in weight.slices:
                if (index := next(places)) in compared:
                    # Devices may round a merge differently, so its inputs are compared.
                    for tensor in whole.tensor, *(factor for it in updates for factor in (it.left, it.right)):
                        survey.checksum(index, tensor)
                if not force and not updates:
                    survey.measure(weight.name, whole.tensor)
            for cut, part in self._parts[weight.name]:
                target = copies.get(_key(next(stored)))
                if updates:
                    for to, piece in merged(target, part, [it.of(cut) for it in updates]):
                        survey.measure(weight.name, piece)
                        device.copy([(to, piece)])
                elif target is not None:
                    device.copy([(target, part.tensor)])

        magnitudes, checksums = survey.finish()
        for weight in self._weights:
            if weight.name in magnitudes and not force:
                stored_type = self._types[weight.name] or weight.slices[0].tensor.dtype
                check_magnitude(weight, magnitudes[weight.name], stored_type)
        return list(checksums.values())

    def buffers(self, copies: dict[object, Any]) -> list[memoryview]:
        return [bytes_of(copies.get(_key(it), it.slice.tensor)) for it in self.stored]


def _key(stored: Stored) -> object:
    return stored.name, tuple(stored.slice.offset), stored.slice.tensor.shape, stored.dtype


def _stored_types(contents: Contents, dtype: Any) -> Iterator[tuple[str, Any]]:
    """Each weight's name with `dtype`, or with `None` if it keeps its type."""
    kept = [_NEVER_CAST]
    types = {it.tensor.dtype for weight in contents.weights if _is_wide(weight) for it in weight.slices}
    narrows = dtype is not None and dtype.itemsize < torch.float32.itemsize and bool(types - {dtype})
    if narrows and contents.transformers_model is not None:
        kept.append(kept_in_float32(contents.transformers_model, dtype))
    for weight in contents.weights:
        yield weight.name, dtype if _is_wide(weight) and not any(it.search(weight.name) for it in kept) else None


def _is_wide(weight: Weight) -> bool:
    return all(is_wide_float(it.tensor.dtype) for it in weight.slices)
