"""The metadata of an object."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal


@dataclass(frozen=True)
class ObjectStat:
    """The metadata of an object."""

    key: str
    """Its whole key within the namespace."""
    size: int
    """Its length in bytes."""
    state: Literal["pending", "manual", "uploading", "uploaded", "failed", "conflict", "never", "expired"] | None
    """How far the upload is: see docs/reference/objects.md#states. `None` if only the origin knows the object."""
    version: str | None
    """The version for `if_version`. `None`, like `crc32c`, unless Quarry wrote the object."""
    crc32c: int | None
    """The CRC-32C of its bytes."""
    content_type: str | None
    """Its media type, if it has one."""
    etag: str | None
    """The origin's ETag, if the origin has the object."""
    copies: int
    """The number of copies that the cluster keeps while it is `cached`; 0 if only the origin knows the object."""
    cached: bool
    """Whether the data nodes' journals hold its pages. Otherwise reads go to the origin."""
    ttl: float | None
    """The seconds until its pages are freed, if it was put with a TTL."""
    uploaded_bytes: int
    """The bytes that its upload has sent so far."""
    detail: str
    """The last error of the upload, or empty."""
    metadata: dict[str, str] = field(default_factory=dict, hash=False)
    """The user's pairs, with names in lower case. A listing of the origin has none."""
    modified: datetime | None = None
    """When its put began, or the origin's time of its last change if only the origin knows the object."""
