"""The supported releases of LMCache, what differs between them, and what the adapter reads outside its interface.

A serde is LMCache's optional encoding of stored chunks, such as encryption.
"""

import dataclasses
import inspect
from functools import cache
from typing import Any

from ..._engines.releases import Engine, parse_release
from ...errors import ConfigurationError

LMCACHE = Engine(
    name="LMCache",
    package="lmcache",
    oldest=(0, 5, 6),
    newest=(0, 5, 7),
    why_not_older="plan their lookups and loads in another way, which the adapter is not tested with",
)

_VLLM_NEWEST = (0, 33)
_KNOWN_KEY_FIELDS = ("chunk_hash", "model_name", "kv_rank", "object_group_id", "cache_salt")


def check_vllm() -> None:
    """Refuses a vLLM in which LMCache's connector would fail at its import, or during the first request."""
    from vllm import __version__

    release = parse_release(__version__)
    if LMCACHE.is_tested and release and release[:2] > _VLLM_NEWEST:
        raise ConfigurationError(
            f"the connector of LMCache {LMCACHE.version} does not work in vLLM {__version__}: "
            "install vLLM 0.33, or use Quarry's own tier for vLLM"
        )


def remote_memory_tags() -> Any:
    """Describes Quarry's memory to LMCache 0.5.7. Release 0.5.6 neither asks for tags nor has their classes."""
    from lmcache.v1.distributed.api import MemoryResidency, MemorySegment, MemoryTags

    return MemoryTags(MemorySegment.DRAM, MemoryResidency.REMOTE)


def further_key_fields(key: Any) -> list[str]:
    """The fields by which a newer release tells chunks apart, such as a revision. Empty ones are left out."""
    # Release 0.5.7 moved the fields from the key into its `identity`.
    identity = getattr(key, "identity", key)
    values = {name: getattr(identity, name) for name in _further_names(identity.__class__)}
    return [f"{name}={value!r}" for name, value in values.items() if value]


def serde_config() -> Any:
    """Returns the `serde` of the adapter that LMCache is constructing, or None if it has none.

    LMCache passes only `adapter_params` to a plugin, so this reads the whole configuration from the call stack.
    The outermost one counts, because LMCache applies the serde around an adapter that wraps another.
    """
    from lmcache.v1.distributed.l2_adapters.config import L2AdapterConfigBase

    config = None
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if isinstance(candidate := frame.f_locals.get("config"), L2AdapterConfigBase):
            config = candidate
    if config is not None:
        return config.serde_config
    if not LMCACHE.is_tested:
        raise AttributeError("the adapter cannot find its serde settings")
    return None


@cache
def _further_names(identity: Any) -> list[str]:
    return [it.name for it in dataclasses.fields(identity) if it.compare and it.name not in _KNOWN_KEY_FIELDS]
