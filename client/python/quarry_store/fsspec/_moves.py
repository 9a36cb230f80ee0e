"""When the source of a move may go."""

import errno

from .._core.calls import Steps
from .._object_stat import ObjectStat
from .._objects import handles
from ._entry import Entry


def secure(source: ObjectStat, target: Entry) -> Steps[None]:
    """Waits for the upload of the copy if an origin has the source, or if a hold could end before that upload."""
    if not (copy := (yield from target.record())):
        raise FileNotFoundError(errno.ENOENT, "the copy has been deleted, so its source stays", target.path)
    is_at_risk = source.state in (None, "uploaded") or copy.hold is not None
    if is_at_risk and copy.state not in ("never", "uploaded"):
        with target.errors():
            yield from handles.persist(target.objects, target.key)
