"""The settings of a namespace of objects, and the options of its calls.

The `TypedDict`s declare the keyword arguments that users pass.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, SupportsFloat, SupportsIndex, TypeAlias, TypedDict, cast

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
    quota_bytes: int | None
    upload: Upload | None
    ttl: Seconds | None
    upload_rate: int | None
    upload_parts: int | None
    revalidate_after: Seconds | None
    overwrite: bool


class NamespaceChange(TypedDict, total=False):
    """The settings of `Client.set_namespace`. `None` removes a limit."""

    quota_bytes: int | None
    upload: Upload
    ttl: Seconds | None
    upload_rate: int | None
    upload_parts: int
    revalidate_after: Seconds
    overwrite: bool


class PutOptions(TypedDict, total=False):
    """The keyword arguments of `Objects.put`, and of the other calls that store an object."""

    copies: int | None
    upload: Upload | None
    ttl: Seconds | None
    content_type: str | None
    metadata: Mapping[str, str] | None
    after: Iterable[Named] | None
    wait_for_origin: bool | Seconds | None
    expected_length: int | None
    timeout: float | None
    if_absent: bool
    if_version: str | None


def created_once(options: PutOptions) -> PutOptions:
    """The options of a put that replaces nothing. Unlike one with `if_absent`, it goes on while the origin is away."""
    return cast(PutOptions, options | {"create_once": True})


def replaces_nothing(options: PutOptions) -> bool:
    return bool(options.get("if_absent") or options.get("create_once"))


@dataclass
class Spec:
    """The settings of a new namespace, in the form that the native client reads."""

    name: str
    is_origin_default: bool
    origin: str | None = None
    copies: int = 2
    min_copies: int | None = None
    quota_bytes: int | None = None
    upload: Upload | None = None
    ttl: Seconds | None = None
    upload_rate: int | None = None
    upload_parts: int | None = None
    revalidate_after: Seconds | None = None
    overwrite: bool = False

    def __post_init__(self) -> None:
        self.ttl = ttl_seconds(self.ttl)
        self.revalidate_after = seconds(self.revalidate_after)
        check_min_copies(self.min_copies)


@dataclass
class Terms:
    """The options of one call on objects, in the form that the native client reads."""

    copies: int | None = None
    upload: Upload | None = None
    ttl: Seconds | None = None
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
    create_once: bool = False
    if_version: str | None = None
    if_etag: str | None = None

    def __post_init__(self) -> None:
        self.metadata = dict(self.metadata or {})
        if not all(isinstance(text, str) for pair in self.metadata.items() for text in pair):
            raise TypeError("the names and values of metadata must be strings")
        if isinstance(self.wait_for_origin, bool):
            self.wait_for_origin = UPLOAD_TIMEOUT if self.wait_for_origin else None
        self.ttl = ttl_seconds(self.ttl)
        self.wait_for_origin = seconds(self.wait_for_origin)
        self.after = [_key_and_version(it) for it in self.after or ()]


def _key_and_version(named: Named) -> tuple[str, str]:
    if isinstance(named, str | bytes):
        raise TypeError("after takes a list of ObjectStat or of pairs of key and version, not of keys")
    key, version = (named.key, named.version) if isinstance(named, ObjectStat) else named
    if version is None:
        raise InvalidArgumentError(f"after needs objects that Quarry wrote, but {key!r} has no version")
    return key.decode() if isinstance(key, bytes) else key, version


def ttl_seconds(ttl: Seconds | None) -> float | None:
    # The native module would also refuse it, but without saying what it accepts.
    if ttl is not None and not isinstance(ttl, (int, float, timedelta, SupportsFloat, SupportsIndex)):
        raise TypeError(f"ttl must be a number of seconds or a timedelta, found {ttl!r}")
    return seconds(ttl)


def check_min_copies(min_copies: int | None) -> None:
    if min_copies is not None and (isinstance(min_copies, float) or min_copies not in (1, 2, 3)):
        raise InvalidArgumentError(f"min_copies must be 1 to 3, found {min_copies!r}")


def in_seconds(settings: NamespaceChange) -> dict[str, object]:
    converted = {name: seconds(it) if isinstance(it, timedelta) else it for name, it in settings.items()}
    if "ttl" in settings:
        converted["ttl"] = ttl_seconds(settings["ttl"])
    return converted


def seconds(duration: Seconds | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration
