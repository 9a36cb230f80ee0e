"""Writes the settings in a key as words for a log, such as `cache.block_size=16`.

Settings that differ give different words. The words are printable ASCII without secrets, and their number and length
are limited: a value that does not fit is cut, and ends with a hash of the whole.
"""

import hashlib
import heapq
import json
import re
from collections.abc import Mapping

from .plain import NamedList
from .redaction import redact

SHOWN_DIGITS = 12

_WORDS_MAX = 256
_SHORT_PART_WORDS_MAX = 3
# A larger mapping is a table, such as a classifier's labels, and would displace the settings.
_ENTRIES_MAX = 128
# A larger mapping is listed only once, although each layer of a model may have a copy.
_REPEATED_ENTRIES_MAX = 8
_TEXT_CHARACTERS_MAX = 200
_LIST_CHARACTERS_MAX = 60
_HASH = re.compile(r"[0-9a-f]{40,}")
_PLAIN_NAME = re.compile(r"[\w/ -]{1,80}", re.ASCII)

_Path = tuple[str, ...]


def lines(parts: Mapping[str, object]) -> list[str]:
    """One line for all short parts, and one for each other part."""
    by_part: dict[str, list[str]] = {}
    for path, value in sorted(_expand(_readable(parts)).items()):
        word = f"{'.'.join(map(_name, path))}={_value(value)}"
        by_part.setdefault(path[0], []).append(word)
    short = [word for part in by_part.values() if len(part) <= _SHORT_PART_WORDS_MAX for word in part]
    others = [part for part in by_part.values() if len(part) > _SHORT_PART_WORDS_MAX]
    return [" ".join(line) for line in (short, *others) if line]


def words(settings: Mapping[str, object]) -> str:
    """A word for each setting, in the given order."""
    return " ".join(f"{_name(name)}={_value(value)}" for name, value in _readable(settings).items())


def in_full(parts: Mapping[str, object]) -> str:
    """JSON in which only the secrets are left out."""
    return json.dumps(_readable(parts), sort_keys=True)


def _readable(parts: Mapping[str, object]) -> dict[str, object]:
    return {name: redact(_with_names(value), name) for name, value in parts.items()}


def _with_names(value: object) -> object:
    if isinstance(value, NamedList):
        value = dict(zip(value.names, value, strict=True))
    if isinstance(value, Mapping):
        return {name: _with_names(item) for name, item in value.items()}
    return [_with_names(item) for item in value] if isinstance(value, list | tuple) else value


def _expand(parts: Mapping[str, object]) -> dict[_Path, object]:
    """Replaces mappings by their entries while those fit, the outer and then the smaller ones first."""
    settings: dict[_Path, object] = {(): parts}
    queue: list[tuple[int, int, _Path]] = [(0, len(parts), ())]
    listed: list[object] = []
    while queue:
        _, count, path = heapq.heappop(queue)
        if path and (count > _ENTRIES_MAX or len(settings) - 1 + count > _WORDS_MAX):
            continue
        if count > _REPEATED_ENTRIES_MAX and settings[path] in listed:
            continue
        listed.append(settings[path])
        for name, value in _entries(settings.pop(path)).items():
            settings[*path, name] = value
            if entries := _entries(value):
                heapq.heappush(queue, (len(path) + 1, len(entries), (*path, name)))
    return settings


def _entries(value: object) -> Mapping[str, object]:
    """The entries of a mapping, or of a list that has mappings. Any other value is one word."""
    if isinstance(value, list) and any(isinstance(item, Mapping) for item in value):
        return {str(index): item for index, item in enumerate(value)}
    return value if isinstance(value, Mapping) else {}


def _name(name: str) -> str:
    return name.replace(" ", "_") if _PLAIN_NAME.fullmatch(name) else _value(name)


def _value(value: object) -> str:
    whole = json.dumps(value, sort_keys=True, separators=(",", ":"))
    text = _HASH.sub(lambda digits: digits[0][:SHOWN_DIGITS], whole)
    limit = _TEXT_CHARACTERS_MAX if isinstance(value, str) else _LIST_CHARACTERS_MAX
    if len(text) <= limit:
        return text
    end = f"...#{hashlib.sha256(whole.encode()).hexdigest()[:SHOWN_DIGITS]}"
    return text[: limit - len(end)] + end
