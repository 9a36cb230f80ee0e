"""The settings of a connection."""

import math
import os
import re
from dataclasses import dataclass, replace
from typing import Any, Self, TypeAlias, TypedDict, Unpack

from ..errors import ConfigurationError

Location: TypeAlias = str | os.PathLike[str]
"""A path. A cluster can also be a `quarry://` URL."""

_FLAGS = {"true": True, "1": True, "false": False, "0": False}


class Options(TypedDict, total=False):
    """The keyword arguments of `connect`."""

    credentials: Location | None
    timeout: float
    window_bytes: int
    provider: str | None
    fabric_bind: str | None
    congestion_control: str | None
    host: str | None
    zone: str | None
    placement: str | None


@dataclass(frozen=True)
class Settings:
    cluster: str
    credentials: Location | None = None
    timeout: float = 10.0
    window_bytes: int = 128 << 20
    provider: str | None = None
    fabric_bind: str | None = None
    congestion_control: str | None = None
    # The connection itself reads the variables of these three, because pickled settings travel to other hosts.
    host: str | None = None
    zone: str | None = None
    placement: str | None = None

    def __post_init__(self) -> None:
        if isinstance(self.timeout, str | None) or isinstance(self.window_bytes, str | float | None):
            raise TypeError("timeout must be a number of seconds, and window_bytes an integer")

    def with_absolute_paths(self) -> Self:
        """Returns settings that name the same files from any working directory."""
        cluster, credentials = self.cluster, self.credentials
        if "://" not in cluster:
            cluster = os.path.abspath(cluster)
        elif not credentials and (in_url := re.search("[?&]credentials=([^&]+)", cluster.strip())):
            credentials = in_url[1]
        return replace(self, cluster=cluster, credentials=os.path.abspath(credentials) if credentials else None)


def resolve(cluster: Location | None, **options: Unpack[Options]) -> Settings:
    """Applies the defaults, and the environment variables that the `quarry` command also reads."""
    cluster = cluster or os.environ.get("QUARRY_CLUSTER")
    if not cluster:
        raise ConfigurationError(
            "no cluster: set QUARRY_CLUSTER, or pass a cluster file or a quarry:// URL as `cluster`"
        )
    credentials = options.get("credentials") or os.environ.get("QUARRY_CREDENTIALS")
    options["credentials"] = os.path.expanduser(credentials) if credentials else None
    return Settings(os.path.expanduser(cluster), **options)


def parse_setting(name: str, value: object, kind: type) -> Any:
    """Converts a value from an engine's JSON, in which numbers and flags may be quoted."""
    if kind is bool:
        if (flag := _FLAGS.get(str(value).strip().lower())) is None:
            raise ConfigurationError(f"the Quarry setting {name} must be true or false, not {value!r}")
        return flag
    try:
        return kind(str(value))
    except ValueError:
        raise ConfigurationError(f"the Quarry setting {name} must be a number without a unit, not {value!r}") from None


def seconds_setting(name: str, value: object, default: float) -> float:
    seconds: float = default if value is None else parse_setting(name, value, float)
    if not 0 <= seconds < math.inf:
        raise ConfigurationError(f"the Quarry setting {name} must be 0 or more seconds, not {value!r}")
    return seconds
