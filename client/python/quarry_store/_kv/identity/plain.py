"""Turns an engine's configuration into JSON's types, so that it can be hashed into a key."""

import dataclasses
import re
from collections.abc import Mapping, Set
from typing import Any

# Transformers notes in a model's configuration where and by which version it was read.
_PROVENANCE = ("_name_or_path", "transformers_version")
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


class NamedList(list[Any]):
    """A list in a key, whose items have names in the log. The names are no part of the key."""

    def __init__(self, **items: object) -> None:
        super().__init__(items.values())
        self.names = tuple(items)


def plain(value: Any) -> Any:
    """Converts a value, with the same result in every process."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Mapping):
        return {str(name): plain(item) for name, item in value.items() if name not in _PROVENANCE}
    if isinstance(value, NamedList):
        return NamedList(**dict(zip(value.names, map(plain, value), strict=True)))
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if isinstance(value, Set):
        return sorted(map(str, value))
    if isinstance(value, type):
        return str(value)
    if hasattr(value, "to_dict"):
        return plain(value.to_dict())
    if dataclasses.is_dataclass(value):
        return {field.name: plain(getattr(value, field.name, None)) for field in dataclasses.fields(value)}
    if str(value) == object.__repr__(value):
        # Its text would show only its class.
        return [type(value).__qualname__, plain(getattr(value, "__dict__", None))]
    return _ADDRESS.sub("", str(value))
