"""Decides whether an engine whose weights change may share its blocks. The adapters report the events.

An engine shares keys only while its version names the weights that computed all KV in its own cache. Otherwise its keys
get a private tag, which changes whenever that KV may have changed. Trainers number their updates alike, so a version
that was set after the start names weights only together with the name of the training run.
"""

import logging
import uuid

from ..errors import ConfigurationError

UNVERSIONED = "default"
"""The version that SGLang and vLLM report until they are given one."""

_logger = logging.getLogger("quarry_store")


class Weights:
    """The updates of an engine that started with `version`.

    The two texts tell a user how to set a version and how to flush the engine's cache.
    """

    def __init__(self, version: str, how_to_version: str, how_to_flush: str) -> None:
        self._first_version = version
        self._how_to_version = how_to_version
        self._how_to_flush = how_to_flush
        self._outdated: tuple[str, ...] = ()
        self._is_updating = False
        self._holds_old_kv = False
        self._note = ""
        self._tag = uuid.uuid4().hex
        self._warned_of: list[str] = []

    def begin_update(self, version: str, note: str = "") -> None:
        """The weights of `version` are about to change. A failed update may change them too.

        If the adapter only suspects an update, `note` tells the user why.
        """
        self._tag = uuid.uuid4().hex
        self._is_updating = True
        self._outdated = (UNVERSIONED, version)
        self._note = note

    def end_update(self, *, holds_kv: bool) -> None:
        self._tag = uuid.uuid4().hex
        self._holds_old_kv = holds_kv
        self._is_updating = False

    def flush(self) -> None:
        """The engine has dropped all KV in its own cache."""
        if self._holds_old_kv:
            self._tag = uuid.uuid4().hex
            self._holds_old_kv = False

    def private_tag(self, version: str, run: str | None) -> str | None:
        """Returns None if the engine may share the keys of `version` in `run`. Warns whenever the causes change."""
        tag = self._tag
        if self._is_updating:
            return tag

        causes = self._causes(version, run)
        if causes and causes != self._warned_of:
            _logger.warning("This engine shares no blocks through Quarry. %s", " ".join([self._note, *causes]).strip())
        self._warned_of = causes
        return tag if causes else None

    def _causes(self, version: str, run: str | None) -> list[str]:
        """All that prevents sharing, each with its remedy."""
        causes = []
        if version in self._outdated:
            causes.append(f"Its weights were updated, but their version is still {version!r}. {self._how_to_version}")
        if self._holds_old_kv:
            causes.append(f"Its own cache still holds KV from before a weight update. {self._how_to_flush}")
        # A new version is the only trace of an update that bypassed the hooks.
        if run is None and (self._outdated or version != self._first_version):
            causes.append(
                "Another training run may give other weights the same version. "
                'Start the engines of this run with a name for it in Quarry\'s setting "training_run".'
            )
        return causes


def run_name(setting: object) -> str | None:
    """Checks the setting `training_run`. A job's number may be quoted or not."""
    if setting is None or setting == "":
        return None
    if isinstance(setting, bool) or not isinstance(setting, str | int):
        raise ConfigurationError(f"the Quarry setting 'training_run' must be a name, but is {setting!r}")
    return str(setting)
