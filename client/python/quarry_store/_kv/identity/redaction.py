"""Replaces the secrets in a setting by a short hash, so that a log shows only whether two of them differ.

An engine's settings are open-ended, so this goes by their names and by the form of a URL.
"""

import hashlib
import json
import re
from collections.abc import Mapping

_DIGITS = 6
# The last words of a name decide, because `num_key_value_heads`, `eos_token_id` and `experts_per_token` are no secrets.
_SECRET_NAME = (
    r"(?:(?:salt|secret|passw|passphrase|credential|authorization|cookie|headers)[\w-]*"
    r"|auth|key|keys|key_?id|pass|pwd|signature|(?<!per_)token)"
)
_NAME = re.compile(rf"{_SECRET_NAME}$", re.IGNORECASE)
# SGLang keeps some settings as JSON text. The end of such a value is unknown, so the rest of the text counts.
_ASSIGNMENT = re.compile(rf"""({_SECRET_NAME}\\?["']?\s*[:=]|\bBearer )(.+)""", re.IGNORECASE | re.DOTALL)
# A password may contain a slash, as secret keys for S3 do.
_URL_USER = re.compile(r"(://)([^/\s:]*:\S*|[^/\s]*)(?=@)")
_URL_QUERY = re.compile(r"""(://[^\s?]*\?)([^\s'"]+)""")


def redact(value: object, name: str = "") -> object:
    """A copy of a setting in JSON's types, without its secrets."""
    if value is None or isinstance(value, bool):
        return value
    if _NAME.search(name):
        return conceal(value)
    if isinstance(value, Mapping):
        return {redact_urls(key): redact(item, key) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [redact(item) for item in value]
    if isinstance(value, str):
        return _ASSIGNMENT.sub(_conceal_second_group, redact_urls(value))
    return value


def redact_urls(text: str) -> str:
    """Conceals the user, the password and the query of each URL in a text."""
    return _URL_QUERY.sub(_conceal_second_group, _URL_USER.sub(_conceal_second_group, text))


def conceal(secret: object) -> str:
    return "#" + hashlib.sha256(json.dumps(secret, sort_keys=True).encode()).hexdigest()[:_DIGITS]


def _conceal_second_group(match: re.Match[str]) -> str:
    return match[1] + conceal(match[2])
