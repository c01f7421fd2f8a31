"""Check names, prefixes and identities as soon as the user passes them."""

from __future__ import annotations

import unicodedata
from functools import partial

from aioelect._errors import ConfigurationError

MAX_BYTES = 200
_BRACES = "{}"


def _check(field: str, value: object, forbidden: str = "") -> str:
    if not isinstance(value, str):
        raise ConfigurationError(f"{field} is a {type(value).__name__}; expected a str", reason=field)
    if not value:
        raise ConfigurationError(f"{field} is empty; give it 1 to {MAX_BYTES} bytes", reason=field)
    try:
        size = len(value.encode())
    except UnicodeEncodeError:
        raise ConfigurationError(f"{field}={value!r} can't be encoded as UTF-8", reason=field) from None
    if size > MAX_BYTES:
        raise ConfigurationError(f"{field} takes {size} bytes of UTF-8; at most {MAX_BYTES}: {value!r}", reason=field)
    if value.isprintable() and not any(char in value for char in forbidden):
        return value
    bad = sorted({char for char in value if char in forbidden or unicodedata.category(char) == "Cc"})
    if bad:
        why = (
            "braces mark the hash slot in a key; use a colon instead, like 'user:42'"
            if bad[0] in _BRACES
            else "no line breaks or other control characters: it is shown in logs and tables"
        )
        raise ConfigurationError(f"{field}={value!r} has {bad!r}, which is not allowed: {why}", reason=field)
    return value


# Names and prefixes are parts of Redis keys, where braces mark the hash slot.
check_name = partial(_check, "name", forbidden=_BRACES)
check_prefix = partial(_check, "prefix", forbidden=_BRACES)
check_identity = partial(_check, "identity")
check_key = partial(_check, "key")
