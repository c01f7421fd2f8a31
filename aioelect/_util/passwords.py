"""Keeps the passwords in a URL out of messages."""

import re

_IN_LOGIN = re.compile(r"(://[^/\s]*?:).+@", re.DOTALL)
_IN_QUERY = re.compile(r"((?:password|token)=)[^&]*")


def masked(url: str) -> str:
    """Return the URL with `***` in place of its passwords."""
    return _IN_LOGIN.sub(r"\1***@", _IN_QUERY.sub(r"\1***", url))
