"""Keeps a download from leaving a marker on the disk beside the parts of another save, or without its marks."""

import os
from collections.abc import Callable
from pathlib import Path

from ..._core.calls import Steps
from ..._native import Rules
from ..._objects.entry import Entry
from ._markers import check_source
from ._names import METADATA, is_marker
from ._plan import Pair, Plan


def prepare_download(pair: Pair, plan: Plan, locate: Callable[[str], Steps[Entry]]) -> Steps[None]:
    """Refuses the marker of a broken checkpoint. Stores its marks as files, since a file has no user metadata."""
    if not is_marker(pair.source) or plan.order == "any":
        return
    marker = yield from locate(pair.source)
    yield from check_source(marker)
    if os.path.basename(pair.target) == METADATA and (stat := (yield from marker.stat())):
        folder = Path(pair.target).parent
        folder.mkdir(parents=True, exist_ok=True)
        for name in Rules.missing_marks(dict(stat.metadata), os.listdir(folder)):
            (folder / name).touch()


def retract_local_markers(part: Pair, plan: Plan, locate: Callable[[str], Steps[Entry]]) -> Steps[None]:
    """Removes the markers above a local file that is about to change."""
    markers = [it for it in plan.markers if part.target in plan.parts[it.target] and os.path.isfile(it.target)]
    for marker in markers:
        yield from check_source((yield from locate(marker.source)))
    for marker in reversed(markers):
        Path(marker.target).resolve().unlink(missing_ok=True)
