"""The keys of LMCache's chunks. They contain all that LMCache shows to an adapter and that changes a chunk's bytes.

A chunk's layout is the shapes and dtypes of its tensors. A serde is LMCache's optional encoding of stored chunks, such
as encryption. The salt is the user's name for the weights, and L1 is LMCache's own cache in host memory.
"""

import hashlib
import json
import logging
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .lmcache_compat import further_key_fields

if TYPE_CHECKING:
    import torch
    from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
    from lmcache.v1.distributed.serde import SerdeConfig
    from lmcache.v1.memory_management import MemoryObj

_LAYOUTS_MAX = 4096

_logger = logging.getLogger("quarry_store")


class Keys:
    """Adds what an `ObjectKey` lacks: the chunk's shapes and dtypes, the serde and the salt.

    Unlocks and serialized chunks carry no layout, so they use that of the latest lookup. Like LMCache's L1, this
    assumes that a server has one layout per model at a time. A lock that spans a change ends after `lock_ttl`.
    """

    def __init__(self, salt: object, serde: "SerdeConfig | None") -> None:
        self._suffix: list[object] = []
        if salt in (None, ""):
            _logger.warning(
                "LMCache's keys do not name the weights, their revision or quantization, overrides of the model's "
                "configuration such as RoPE scaling, or vLLM's LoRA adapters. Servers that differ in these would "
                'share chunks through Quarry and give wrong answers. Set "salt" in adapter_params to a name for the '
                'weights and these settings, and send the name of the LoRA adapter as "cache_salt" with each request '
                "that uses one."
            )
        else:
            self._suffix.append(str(salt))
        self._is_serialized = serde is not None
        if serde is not None:
            self._suffix.append(_describe_serde(serde))
        # Only the prefetch thread writes the layouts.
        self._layouts: OrderedDict[tuple[str, int, int], str] = OrderedDict()

    def record_layouts(self, keys: "list[ObjectKey]", layouts: "Mapping[int, MemoryLayoutDesc]") -> None:
        for layout_key, group in {_layout_key(key): key.object_group_id for key in keys}.items():
            if group in layouts:
                self._layouts[layout_key] = _describe(layouts[group].shapes, layouts[group].dtypes)
                self._layouts.move_to_end(layout_key)
        while len(self._layouts) > _LAYOUTS_MAX:
            self._layouts.popitem(last=False)

    def layout(self, key: "ObjectKey", chunk: "MemoryObj | None") -> str | None:
        if chunk is None or self._is_serialized:
            return self._layouts.get(_layout_key(key))
        return _describe(chunk.get_shapes(), chunk.get_dtypes())

    def of(self, key: "ObjectKey", chunk: "MemoryObj | None" = None) -> str:
        parts = ["lmcache", *_layout_key(key), self.layout(key, chunk), key.cache_salt, key.chunk_hash.hex()]
        if further := further_key_fields(key):
            parts.append(further)
        return json.dumps(parts + self._suffix)


def _layout_key(key: "ObjectKey") -> tuple[str, int, int]:
    """The part of a key that determines its layout. The rank includes the world size."""
    return key.model_name, key.kv_rank, key.object_group_id


def _describe(shapes: "list[torch.Size]", dtypes: "list[torch.dtype]") -> str:
    return " ".join(f"{dtype}{list(shape)}" for shape, dtype in zip(shapes, dtypes, strict=True))


def _describe_serde(serde: "SerdeConfig") -> dict[str, str]:
    """Every setting counts unless it is known not to matter. They are hashed, because they may contain secrets."""
    settings: dict[str, Any] = {name: value for name, value in serde.kwargs.items() if name != "max_workers"}
    if serde.type == "aesgcm" and "master_key_path" in settings:
        # Hosts may keep one key at different paths, and a rotation puts another key at the same path.
        settings["master_key_path"] = Path(settings["master_key_path"]).read_bytes().hex()
    text = json.dumps(["quarry serde", serde.type, settings], sort_keys=True, default=repr)
    return {"serde": hashlib.sha256(text.encode()).hexdigest()[:32]}
