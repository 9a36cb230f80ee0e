"""One rank's slices of the next version in host memory, from where a pause copies them without the network."""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, TypeAlias

from ..._core.device import on_host
from ..handle import HeldVersion
from ..slices import Slice, TensorInfo
from .fetch import Fetch, Progress
from .fit import ADAPTER_CONFIG, UnfitError, check_fit
from .source import Source, logger
from .tied_head import is_tied, without_head

Box: TypeAlias = tuple[tuple[int, int], ...]
"""The start and the end of a slice in each dimension."""
Needs: TypeAlias = Callable[[dict[str, TensorInfo]], dict[str, Sequence[Box]]]
"""Chooses the slices that a rank needs of a version's tensors."""

# A stream keeps about this much in memory, or one larger tensor.
_STREAM_BYTES = 1 << 30


def whole(info: TensorInfo) -> Box:
    return tuple((0, length) for length in info.shape)


def whole_tensors(tensors: dict[str, TensorInfo]) -> dict[str, Sequence[Box]]:
    return {name: [whole(info)] for name, info in tensors.items()}


def stream(version: HeldVersion, names: Collection[str]) -> Iterator[tuple[str, Any]]:
    """Yields tensors in new memory, because a model may keep the ones that it is given."""
    group: dict[str, Any] = {}
    size = 0
    for number, name in enumerate(names, 1):
        dtype, shape = version.tensors[name]
        group[name] = on_host(shape, dtype)
        size += group[name].nbytes
        if size >= _STREAM_BYTES or number == len(names):
            version.read_into(group)
            yield from group.items()
            group, size = {}, 0


class Stage:
    """Only the engine's thread calls it. With `reuses_memory`, the engine must copy whatever it takes.

    The memory is pinned for `device`.
    """

    def __init__(self, source: Source, needs: Needs, *, reuses_memory: bool, device: Any = None) -> None:
        self._source, self._needs, self._reuses_memory, self._device = source, needs, reuses_memory, device
        self._background = Fetch(self._open_and_fetch)
        self._config = SimpleNamespace(tie_word_embeddings=False)
        self._share = 0, 1
        self.first: dict[str, TensorInfo] | None = None
        """The tensors with which the model has started. Once it is set, only versions that fit them are staged."""
        self.tensors: dict[str, TensorInfo] = {}
        """The tensors of the staged version that the model loads."""
        self.slices: dict[tuple[str, Box], Any] = {}

    def serve(self, config: Any, model: Any, rank: int, ranks: int) -> None:
        """Names the model, before its first load. `config` is from Transformers, and an engine may change it later."""
        layers = getattr(config, "num_hidden_layers", None)
        self._config = SimpleNamespace(tie_word_embeddings=is_tied(config, model), num_hidden_layers=layers)
        self._share = rank, ranks

    def admit(self, version: HeldVersion) -> dict[str, TensorInfo]:
        """Returns the tensors that the model loads of a version, or raises `UnfitError`."""
        if ADAPTER_CONFIG in version._hold.file_names():
            raise UnfitError(
                "it is an adapter, but this server takes a whole model from there: publish the merged model, "
                f"or give vLLM --lora-modules NAME={self._source.url}"
            )
        if self.first is not None:
            check_fit(self._config, self.first, version.tensors)
        return without_head(version, *self._share) if self._config.tie_word_embeddings else version.tensors

    def advance(self, version: str) -> Progress:
        return self._background.advance(version)

    def fill(self, version: HeldVersion) -> None:
        """Fetches a version on this thread, after any fetch that is still running."""
        self._background.discard()
        self._fetch(version)

    def take(self, version: str) -> None:
        """Checks that all slices of `version` are here, and verified. The caller then copies them."""
        self._background.take(version)

    def _open_and_fetch(self, version: str) -> None:
        with self._source.weights.open(version) as held:
            self._fetch(held)

    def _fetch(self, version: HeldVersion) -> None:
        began = time.monotonic()
        spare = self.slices if self._reuses_memory else {}
        self.tensors, self.slices = self.admit(version), {}
        targets: dict[str, list[Slice]] = {}
        for name, boxes in self._needs(self.tensors).items():
            dtype, shape = self.tensors[name]
            for box in boxes:
                memory = spare.pop((name, box), None)
                if memory is None or memory.dtype != dtype:
                    memory = on_host((end - start for start, end in box), dtype, self._device)
                self.slices[name, box] = memory
                targets.setdefault(name, []).append(Slice(memory, [start for start, _ in box], shape))
        spare.clear()
        version.read_into(targets)
        mib = sum(it.nbytes for it in self.slices.values()) / 2**20
        logger.info("Quarry staged %.1f MiB of version %s in %.2f s.", mib, version.id, time.monotonic() - began)
