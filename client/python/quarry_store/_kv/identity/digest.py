"""Hashes all that determines an engine's KV into one digest, and logs it, so that two servers can be compared."""

import hashlib
import json
import logging
import re
from collections.abc import Mapping

from .sharing import Sharing

_SHOWN_DIGITS = 12
_SHOWN_CHARACTERS_MAX = 40
_HASH = re.compile(r"[0-9a-f]{40,}")

_logger = logging.getLogger("quarry_store.keys")


class Identity:
    """The identity of one engine. `label` says where its blocks go, and `parts` describe it in JSON's types."""

    def __init__(self, label: str, parts: Mapping[str, object]) -> None:
        self._label = label
        self._parts = parts
        self._state: object = None
        self._digest = b""
        self._logged: object = None
        show_log()
        _logger.debug("Quarry's keys contain this configuration: %s", json.dumps(parts, sort_keys=True))

    def digest(self, sharing: Sharing, **names: str | None) -> bytes:
        """Adds the weights, and the user's names for them. Logs the result unless the last line has it."""
        if (sharing, names) != self._state:
            self._state = sharing, names
            parts = {name: value for name, value in names.items() if value is not None} | dict(self._parts)
            self._digest = _hash([sharing.weights, parts])
            self._log(sharing, parts)
        return self._digest

    def _log(self, sharing: Sharing, parts: Mapping[str, object]) -> None:
        if sharing.is_private and not sharing.why_private:
            # Only the wait at the start can be long.
            if self._logged is None:
                _logger.info("Quarry, %s: sharing begins once the weights are identified.", self._label)
                self._logged = ""
            return

        news = sharing.why_private or self._digest
        if news == self._logged:
            return
        self._logged = news
        if sharing.is_private:
            _logger.warning("Quarry, %s: this engine shares no blocks. %s", self._label, sharing.why_private)
            return
        weights = _HASH.sub(lambda digits: digits[0][:_SHOWN_DIGITS], sharing.weights)
        shown = " ".join(f"{name}={_show(value)}" for name, value in parts.items())
        identity = self._digest.hex()[:_SHOWN_DIGITS]
        _logger.info("Quarry, %s: sharing as %s, with weights=%s %s", self._label, identity, json.dumps(weights), shown)


def show_log() -> None:
    """Lets the lines about keys reach the engine's log. vLLM and LMCache set up only their own loggers."""
    if _logger.getEffectiveLevel() > logging.INFO and _logger.level == logging.NOTSET:
        _logger.setLevel(logging.INFO)
    if not _logger.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("%(levelname)s %(asctime)s %(message)s", "%m-%d %H:%M:%S"))
        # The program may set up its logging later, and must not get each line twice.
        handler.addFilter(lambda _: not logging.getLogger("quarry_store").hasHandlers())
        _logger.addHandler(handler)


def _show(value: object) -> str:
    """A short value itself, and otherwise the start of its hash."""
    text = json.dumps(value, sort_keys=True, separators=(",", ":"))
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else f"#{_hash(value).hex()[:_SHOWN_DIGITS]}"


def _hash(value: object) -> bytes:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).digest()
