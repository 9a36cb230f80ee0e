"""The keys of LMCache's chunks. They contain all that LMCache shows to an adapter and that changes a chunk's bytes.

A chunk's layout is the shapes and dtypes of its tensors. A serde is LMCache's optional encoding of stored chunks, such
as encryption. L1 is LMCache's own cache in host memory.

A chunk enters Quarry only if its key stands for its weights: by a digest from Quarry's connector, or by the salt, which
is the user's name for them. Other chunks are private, and stay in L1.
"""

import hashlib
import json
import logging
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..identity.digest import Identity, log_settings
from ..identity.plain import plain
from ..identity.redaction import conceal, redact_urls
from ..identity.sharing import Sharing, name_setting
from .compat import further_key_fields
from .marks import is_shared, marked_server

if TYPE_CHECKING:
    import torch
    from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
    from lmcache.v1.distributed.serde import SerdeConfig
    from lmcache.v1.memory_management import MemoryObj

_LAYOUTS_MAX = 4096
_LOGGED_LAYOUTS_MAX = 256
# Any other text among a serde's settings may be a secret.
_PUBLIC_IN_SERDE = ("fp8_dtype", "key_provider", "preset")
_USE_THE_CONNECTOR = (
    'In vLLM, set "kv_connector" to "QuarryLMCacheConnector" and "kv_connector_module_path" to '
    '"quarry_store.lmcache_connector".'
)

_logger = logging.getLogger("quarry_store.keys")


class Keys:
    """Adds what an `ObjectKey` lacks: the chunk's shapes and dtypes, the serde and the salt.

    Unlocks and serialized chunks carry no layout, so they use that of the latest lookup. Like LMCache's L1, this
    assumes that a server has one layout per model at a time. A lock that spans a change ends after `lock_ttl`.
    """

    def __init__(self, namespace: str, salt: object, serde: "SerdeConfig | None") -> None:
        self._salt = name_setting("salt", salt)
        self._is_serialized = serde is not None
        encoding, shown = _describe_serde(serde) if serde is not None else ({}, None)
        self._suffix = [part for part in (self._salt, encoding) if part]
        self._label = f"namespace {namespace!r}"
        Identity(self._label, {"serde": shown}).digest(Sharing("those of each engine"), salt=self._salt)
        self._has_warned = False
        # Only the prefetch thread writes the layouts.
        self._layouts: OrderedDict[tuple[str, int, int], str] = OrderedDict()
        self._logged_layouts: set[object] = set()

    def is_shared(self, key: "ObjectKey") -> bool:
        if marked_server(key.model_name) is not None:
            return is_shared(key.cache_salt)
        if not self._has_warned:
            self._has_warned = True
            self._warn_of_unmarked(key.model_name)
        return self._salt is not None

    def record_layouts(self, keys: "list[ObjectKey]", layouts: "Mapping[int, MemoryLayoutDesc]") -> None:
        for layout_key, group in {_layout_key(key): key.object_group_id for key in keys}.items():
            if group in layouts:
                self._layouts[layout_key] = _describe(layouts[group].shapes, layouts[group].dtypes)
                self._layouts.move_to_end(layout_key)
                self._log_layout(*layout_key, self._layouts[layout_key])
        while len(self._layouts) > _LAYOUTS_MAX:
            self._layouts.popitem(last=False)

    def layout(self, key: "ObjectKey", chunk: "MemoryObj | None") -> str | None:
        if chunk is None or self._is_serialized:
            return self._layouts.get(_layout_key(key))
        return _describe(chunk.get_shapes(), chunk.get_dtypes())

    def of(self, key: "ObjectKey", chunk: "MemoryObj | None" = None) -> str:
        model, *place = _layout_key(key)
        # The digest in a marked key covers the content of the weights, which engines may load from different paths.
        server = marked_server(model)
        parts: list[object] = ["lmcache", model if server is None else server, *place]
        parts += [self.layout(key, chunk), key.cache_salt, key.chunk_hash.hex()]
        if further := further_key_fields(key):
            parts.append(further)
        return json.dumps([*parts, *self._suffix])

    def _log_layout(self, model: str, kv_rank: int, group: int, layout: str) -> None:
        """Logs once what the keys of all ranks contain. For other connectors, no engine's log has it."""
        # The lower bytes are the rank's own position.
        world_size = kv_rank >> 24
        news = model, world_size, group, layout
        if news in self._logged_layouts or len(self._logged_layouts) == _LOGGED_LAYOUTS_MAX:
            return
        self._logged_layouts.add(news)
        server = marked_server(model)
        source = {"model": model} if server is None else {"server": server}
        log_settings(self._label, {f"group_{group}": {**source, "world_size": world_size, "layout": layout}})

    def _warn_of_unmarked(self, model: str) -> None:
        model = redact_urls(model)
        if self._salt is None:
            _logger.warning(
                "This server shares no chunks of %r through Quarry, because the engine's connector does not identify "
                'the weights. %s For another engine, set "salt" in adapter_params to a name for the weights and their '
                "settings, and change it whenever they change.",
                model,
                _USE_THE_CONNECTOR,
            )
        else:
            _logger.warning(
                "Only the salt stands for the weights of %r and their settings. LMCache's connector for vLLM also "
                "omits LoRA adapters, whose requests then need a cache_salt of their own. %s",
                model,
                _USE_THE_CONNECTOR,
            )


def _layout_key(key: "ObjectKey") -> tuple[str, int, int]:
    """The part of a key that determines its layout. The rank includes the world size."""
    return key.model_name, key.kv_rank, key.object_group_id


def _describe(shapes: "list[torch.Size]", dtypes: "list[torch.dtype]") -> str:
    return " ".join(f"{dtype}{list(shape)}" for shape, dtype in zip(shapes, dtypes, strict=True))


def _describe_serde(serde: "SerdeConfig") -> tuple[dict[str, str], dict[str, object]]:
    """The serde in a key and in the log. Every setting counts unless it is known not to matter, and may be a secret."""
    settings: dict[str, Any] = {name: value for name, value in serde.kwargs.items() if name != "max_workers"}
    if serde.type == "aesgcm" and "master_key_path" in settings:
        # Hosts may keep one key at different paths, and a rotation puts another key at the same path.
        settings["master_key_path"] = Path(settings["master_key_path"]).read_bytes().hex()
    text = json.dumps(["quarry serde", serde.type, settings], sort_keys=True, default=repr)
    shown = {
        name: value if name in _PUBLIC_IN_SERDE or isinstance(value, int | float | None) else conceal(value)
        for name, value in plain(settings).items()
    }
    return {"serde": hashlib.sha256(text.encode()).hexdigest()[:32]}, shown | {"type": serde.type}
