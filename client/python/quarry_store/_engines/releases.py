"""The releases of each engine that its adapter supports, and the check at the engine's start."""

import importlib
import inspect
import logging
import pkgutil
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import TypeAlias

from ..errors import ConfigurationError

Release: TypeAlias = tuple[int, ...]

# A checkout without tags reports 0.0.0 or 0.1.devN, whatever its age.
_UNTAGGED = re.compile(r"0\.0\.0|0\.1\.dev")

_logger = logging.getLogger("quarry_store")


def parse_release(version: str) -> Release | None:
    """The numbers of a version. None if a build from source does not state them."""
    numbers = re.match(r"\d+(\.\d+)+", version)
    if numbers is None or _UNTAGGED.match(version):
        return None
    return tuple(map(int, numbers[0].split(".")))


@dataclass
class Engine:
    """An engine and its tested range. A bound includes its patch releases: (0, 36) covers 0.36.1."""

    name: str
    package: str
    oldest: Release
    newest: Release
    why_not_older: str
    """Completes the sentence "Older releases ...", in a refusal."""

    @cached_property
    def version(self) -> str:
        """The installed version, as the engine spells it."""
        return str(getattr(importlib.import_module(self.package), "__version__", "unknown"))

    @cached_property
    def release(self) -> Release | None:
        return parse_release(self.version)

    def is_before(self, release: Release) -> bool:
        """Whether the installed release is older than `release`. A build of unknown age counts as new."""
        return self.release is not None and self.release < release

    @property
    def is_tested(self) -> bool:
        if self.release is None or self.is_before(self.oldest):
            return False
        return self.release[: len(self.newest)] <= self.newest

    @contextmanager
    def importing(self, *calls: str) -> Iterator[None]:
        """Surrounds an adapter's imports. Refuses a release that is too old, or lacks one of them or of `calls`.

        A call is named as in `"package.module:Class.method"`, or in the same way an attribute that a constructor sets.
        """
        if self.is_before(self.oldest):
            raise self.refusal(f"Older releases {self.why_not_older}.")
        with self.starting():
            yield
            for call in calls:
                _find(call)
        if not self.is_tested:
            _logger.warning(
                "Quarry is tested with %s %s, but not with %s. It has the calls that the adapter uses, so it starts.",
                self.name,
                self._range(),
                self.version,
            )

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Surrounds an adapter's start. Names the release if an untested one has changed the adapter's interface."""
        try:
            yield
        except (AttributeError, ImportError, TypeError) as error:
            if self.is_tested:
                raise
            raise self.refusal(f"Its interface has changed: {error}.") from error

    def refusal(self, reason: str) -> ConfigurationError:
        return ConfigurationError(
            f"Quarry does not support {self.name} {self.version}: install {self.name} {self._range()}. {reason}"
        )

    def _range(self) -> str:
        return " to ".join(".".join(map(str, bound)) for bound in (self.oldest, self.newest))


def _find(member: str) -> None:
    """Raises `AttributeError` or `ImportError` if the engine lacks the member."""
    try:
        pkgutil.resolve_name(member)
    except AttributeError:
        owner, _, name = member.rpartition(".")
        classes = getattr(pkgutil.resolve_name(owner), "__mro__", ()) if ":" in owner else ()
        constructors = [inspect.unwrap(vars(it)["__init__"]) for it in classes if "__init__" in vars(it)]
        if not any(name in it.__code__.co_names for it in constructors if inspect.isfunction(it)):
            raise
