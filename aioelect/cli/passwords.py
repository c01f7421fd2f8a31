"""Keeping the password of a URL out of messages."""

import re

_IN_LOGIN = re.compile(r"(://[^/\s]*?:).+@", re.DOTALL)
_IN_QUERY = re.compile(r"(password=)[^&]*")


def masked(url: str) -> str:
    """Return the URL with `***` for its passwords."""
    return _IN_LOGIN.sub(r"\1***@", _IN_QUERY.sub(r"\1***", url))
