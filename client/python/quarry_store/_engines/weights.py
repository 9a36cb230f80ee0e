"""Decides whether an engine whose weights change may share its blocks. The adapters report the events.

An engine shares keys only while its version names the weights that computed all KV in its own cache. Otherwise its keys
get a private tag, which changes whenever that KV may have changed.
"""

import logging
import uuid

UNVERSIONED = "default"
"""The version that SGLang and vLLM report until they are given one."""

_logger = logging.getLogger("quarry_store")


class Weights:
    """The updates of one engine. The two texts tell a user how to set a version and how to flush the engine's cache."""

    def __init__(self, how_to_version: str, how_to_flush: str) -> None:
        self._how_to_version = how_to_version
        self._how_to_flush = how_to_flush
        self._outdated: tuple[str, ...] = ()
        self._is_updating = False
        self._holds_old_kv = False
        self._tag = ""
        self._warned_tag: str | None = None

    def begin_update(self, version: str) -> None:
        """The weights of `version` are about to change. A failed update may change them too."""
        self._tag = uuid.uuid4().hex
        self._is_updating = True
        self._outdated = (UNVERSIONED, version)

    def end_update(self, *, holds_kv: bool) -> None:
        self._tag = uuid.uuid4().hex
        self._holds_old_kv = holds_kv
        self._is_updating = False

    def flush(self) -> None:
        """The engine has dropped all KV in its own cache."""
        if self._holds_old_kv:
            self._tag = uuid.uuid4().hex
            self._holds_old_kv = False

    def private_tag(self, version: str) -> str | None:
        """Returns None if the engine may share the keys of `version`. Warns once per tag."""
        tag = self._tag
        if self._is_updating:
            return tag
        if version in self._outdated:
            cause = f"its weights were updated, but their version is still {version!r}. {self._how_to_version}"
        elif self._holds_old_kv:
            cause = f"its own cache still holds KV from before a weight update. {self._how_to_flush}"
        else:
            return None
        if self._warned_tag != tag:
            self._warned_tag = tag
            _logger.warning("This engine shares no blocks through Quarry: %s", cause)
        return tag
