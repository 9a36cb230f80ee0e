"""The files of one call, and which of them are markers for which others. The native `Rules` order them."""

from collections.abc import Iterable
from typing import Literal, NamedTuple, TypeAlias

from ..._native import Rules
from ..._objects.options import PutOptions
from ._names import DRAFT, WAITING, is_marker

Order: TypeAlias = Literal["markers last", "any"]
"""How the files of a checkpoint arrive: in one call that sorts them, or one by one."""


class Pair(NamedTuple):
    """The two paths of one file's transfer."""

    source: str
    target: str


class Plan:
    """The source and the target of each file of one call."""

    def __init__(self, pairs: list[Pair], folders: Iterable[str] = ()) -> None:
        """`folders` are the sources that hold the files."""
        self.pairs = pairs
        self.folders = sorted(folders)
        self.targets = dict(pairs)
        self.conditions: dict[str, PutOptions] = {}
        """The conditions that the puts of some targets need; see `_overwrites`."""
        planned = Rules.plan_copies([target for _, target in pairs])
        self.markers = [pairs[marker] for marker, _ in planned]
        self.parts = {pairs[marker].target: {pairs[part].target for part in parts} for marker, parts in planned}
        # A call that transfers one file, or no marker, may be one of many that together copy a checkpoint.
        is_whole = len(pairs) + len(self.folders) > 1 and any(map(is_marker, self.parts))
        self.order: Order = "markers last" if is_whole else "any"

    def keys_beside(self, marker: str) -> list[str]:
        """Returns the keys of the files that this call writes beside `marker`, without drafts of markers.

        They become the parts of a marker that does not name any itself.
        """
        if not Rules.is_marker_by_name(marker.partition("/")[2]):
            return []
        names = {path.partition("/")[2]: path.rpartition("/")[2] for path in self.parts.get(marker, ())}
        return [key for key, name in names.items() if not DRAFT.fullmatch(name) and name != WAITING]
