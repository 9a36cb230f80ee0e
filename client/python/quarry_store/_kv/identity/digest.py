"""Hashes all that determines an engine's KV into one digest, and logs it, so that two servers can be compared."""

import hashlib
import json
import logging
from collections.abc import Mapping

from . import listing
from .redaction import redact_urls
from .sharing import Sharing

_logger = logging.getLogger("quarry_store.keys")


class Identity:
    """The identity of one engine. `label` says where its blocks go, and `parts` describe it in JSON's types."""

    def __init__(self, label: str, parts: Mapping[str, object]) -> None:
        self._label = label
        self._parts = parts
        self._state: object = None
        self._digest = b""
        self._logged: object = None
        log_settings(label, parts)

    def digest(self, sharing: Sharing, **names: str | None) -> bytes:
        """Adds the weights, and the user's names for them. Logs the result unless the last line has it."""
        if (sharing, names) != self._state:
            self._state = sharing, names
            given = {name: value for name, value in names.items() if value is not None}
            self._digest = _hash([sharing.weights, {**given, **self._parts}])
            self._log(sharing, given)
        return self._digest

    def _log(self, sharing: Sharing, names: Mapping[str, str]) -> None:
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
            # The cause may quote a model's URL, or an error.
            why = "".join(it if it.isprintable() else ascii(it)[1:-1] for it in redact_urls(sharing.why_private))
            _logger.warning("Quarry, %s: this engine shares no blocks. %s", self._label, why)
            return
        # A trainer causes this line with every step, so it does not repeat the settings.
        shown = listing.words({"weights": sharing.weights, **names})
        identity = self._digest.hex()[: listing.SHOWN_DIGITS]
        _logger.info("Quarry, %s: sharing as %s, with %s", self._label, identity, shown)


def log_settings(label: str, parts: Mapping[str, object]) -> None:
    """Logs settings that keys contain. An adapter calls this for those that it adds beside an `Identity`."""
    show_log()
    for line in listing.lines(parts):
        _logger.info("Quarry, %s: keys contain %s", label, line)
    if parts and _logger.isEnabledFor(logging.DEBUG):
        _logger.debug("Quarry's keys contain this configuration: %s", listing.in_full(parts))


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


def _hash(value: object) -> bytes:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).digest()
