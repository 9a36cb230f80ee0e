"""The settings of a namespace of objects, and the options of its calls.

The `TypedDict`s declare the keyword arguments that users pass. Two settings have a second name, under which the native
client reads them: `hold` for `ttl`, and `least` for `min_copies`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, SupportsFloat, SupportsIndex, TypeAlias, TypedDict

from .._object_stat import ObjectStat
from ..errors import InvalidArgumentError

Seconds: TypeAlias = float | timedelta
"""A duration."""
Upload: TypeAlias = Literal["auto", "manual", "never"]
"""When an object is uploaded: at once, after `Objects.persist`, or never."""
Named: TypeAlias = ObjectStat | tuple[str | bytes, str | None]
"""An object that a marker names: its stat, or its key and version."""

UPLOAD_TIMEOUT = 3600.0
"""The default wait for an upload, in seconds."""


class ObjectsOptions(TypedDict, total=False):
    """The settings of `Client.create_objects`."""

    origin: str | None
    copies: int
    min_copies: int | None
    least: int | None
    quota_bytes: int | None
    upload: Upload | None
    ttl: Seconds | None
    hold: Seconds | None
    upload_rate: int | None
    upload_parts: int | None
    revalidate_after: Seconds | None
    overwrite: bool


class NamespaceChange(TypedDict, total=False):
    """The settings of `Client.set_namespace`. `None` removes a limit."""

    quota_bytes: int | None
    upload: Upload
    ttl: Seconds | None
    hold: Seconds | None
    upload_rate: int | None
    upload_parts: int
    revalidate_after: Seconds
    overwrite: bool


class PutOptions(TypedDict, total=False):
    """The keyword arguments of `Objects.put`, and of the other calls that store an object."""

    copies: int | None
    upload: Upload | None
    ttl: Seconds | None
    hold: Seconds | None
    content_type: str | None
    metadata: Mapping[str, str] | None
    after: Iterable[Named] | None
    wait_for_origin: bool | Seconds | None
    expected_length: int | None
    timeout: float | None
    if_absent: bool
    if_version: str | None


@dataclass
class Spec:
    """The settings of a new namespace, in the form that the native client reads."""

    name: str
    origin: str | None = None
    copies: int = 2
    least: int | None = None
    quota_bytes: int | None = None
    upload: Upload | None = None
    hold: Seconds | None = None
    upload_rate: int | None = None
    upload_parts: int | None = None
    revalidate_after: Seconds | None = None
    overwrite: bool = False
    ttl: Seconds | None = None
    min_copies: int | None = None

    def __post_init__(self) -> None:
        self.hold = seconds(ttl_of(self.ttl, self.hold))
        self.revalidate_after = seconds(self.revalidate_after)
        self.least = min_copies_of(self.min_copies, self.least)


@dataclass
class Terms:
    """The options of one call on objects, in the form that the native client reads."""

    copies: int | None = None
    upload: Upload | None = None
    hold: Seconds | None = None
    content_type: str | None = None
    metadata: Mapping[str, str] | None = None
    after: Iterable[Named] | None = None
    wait_for_origin: bool | Seconds | None = None
    expected_length: int | None = None
    read_once: bool = False
    timeout: float | None = None
    cluster_only: bool = False
    include_origin_only: bool = False
    if_absent: bool = False
    if_version: str | None = None
    if_etag: str | None = None
    ttl: Seconds | None = None

    def __post_init__(self) -> None:
        self.metadata = dict(self.metadata or {})
        if not all(isinstance(text, str) for pair in self.metadata.items() for text in pair):
            raise TypeError("the names and values of metadata must be strings")
        if isinstance(self.wait_for_origin, bool):
            self.wait_for_origin = UPLOAD_TIMEOUT if self.wait_for_origin else None
        self.hold = seconds(ttl_of(self.ttl, self.hold))
        self.wait_for_origin = seconds(self.wait_for_origin)
        self.after = [_key_and_version(it) for it in self.after or ()]


def _key_and_version(named: Named) -> tuple[str, str]:
    if isinstance(named, str | bytes):
        raise TypeError("after takes a list of ObjectStat or of pairs of key and version, not of keys")
    key, version = (named.key, named.version) if isinstance(named, ObjectStat) else named
    if version is None:
        raise InvalidArgumentError(f"after needs objects that Quarry wrote, but {key!r} has no version")
    return key.decode() if isinstance(key, bytes) else key, version


def ttl_of(ttl: Seconds | None, hold: Seconds | None) -> Seconds | None:
    """Accepts either name of the setting."""
    if ttl is not None and hold is not None:
        raise TypeError("hold is another name for ttl: pass only one")
    name, given = ("hold", hold) if ttl is None else ("ttl", ttl)
    # The native module would also refuse it, but under the name of its own field.
    if given is not None and not isinstance(given, (int, float, timedelta, SupportsFloat, SupportsIndex)):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, found {given!r}")
    return given


def min_copies_of(min_copies: int | None, least: int | None) -> int | None:
    """Accepts either name of the setting."""
    if min_copies is not None and least is not None:
        raise TypeError("least is another name for min_copies: pass only one")
    if min_copies is not None and (isinstance(min_copies, float) or min_copies not in (1, 2, 3)):
        raise InvalidArgumentError(f"min_copies must be 1 to 3, found {min_copies!r}")
    return least if min_copies is None else min_copies


def with_one_ttl(options: Mapping[str, Any]) -> dict[str, Any]:
    """Renames `ttl` to `hold`, so that either replaces a default of the other name."""
    renamed = dict(options)
    if "ttl" in renamed:
        renamed["hold"] = ttl_of(renamed.pop("ttl"), renamed.get("hold"))
    return renamed


def in_seconds(settings: NamespaceChange) -> dict[str, object]:
    return {name: seconds(it) if isinstance(it, timedelta) else it for name, it in with_one_ttl(settings).items()}


def seconds(duration: Seconds | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration
