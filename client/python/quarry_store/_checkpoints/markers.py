"""The options of the put that completes a checkpoint."""

from collections.abc import Sequence

from .._native import Rules
from .._object_stat import ObjectStat
from .._objects.options import PutOptions
from ..errors import InvalidArgumentError


def marker_options(options: PutOptions, parts: Sequence[ObjectStat], elapsed: float = 0.0) -> PutOptions:
    """Returns the options for a marker that names `parts`, the other files of its checkpoint.

    Parts that are never uploaded vanish when their TTL ends. The marker must expire shortly before the first
    of them, or the checkpoint would still look complete. The stats of the parts are up to `elapsed` seconds old.
    """
    options = options | {"after": parts}
    if ttls := [part.ttl for part in parts if part.ttl is not None and part.state == "never"]:
        if (ttl := Rules.marker_ttl(min(ttls) - elapsed)) is None:
            raise InvalidArgumentError("the ttl is too short for this save: its first file has expired")
        options["ttl"] = ttl
    return options
