"""The metadata of an object."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal


@dataclass(frozen=True)
class ObjectStat:
    """The metadata of an object."""

    key: str
    size: int
    state: Literal["pending", "manual", "uploading", "uploaded", "failed", "conflict", "never", "expired"] | None
    """How far the upload is. `None` if only the origin knows the object."""
    version: str | None
    """`None`, like `crc32c`, unless Quarry wrote the object."""
    crc32c: int | None
    content_type: str | None
    etag: str | None
    """The origin's ETag, if the origin has the object."""
    copies: int
    cached: bool
    """Whether the data nodes' journals hold its pages. Otherwise reads go to the origin."""
    hold: float | None
    """The seconds until its pages are freed, if it was put with a hold."""
    uploaded_bytes: int
    detail: str
    """The last error of the upload, or empty."""
    metadata: dict[str, str] = field(default_factory=dict, hash=False)
    """The user's pairs, with names in lower case. A listing of the origin has none."""
    modified: datetime | None = None
    """When its put began, or the origin's time of its last change if only the origin knows the object."""
