"""Keeps passwords out of messages and tracebacks."""

import re

_IN_LOGIN = re.compile(r"(://\S*?:).+@", re.DOTALL)
_IN_QUERY = re.compile(r"((?:password|token)=)[^&]*")
# The options whose values are credentials, names or paths, in which "@" is common.
_FREE_TEXT_OPTION = re.compile(r"[?&](\w*(user|name|password)|\w*ssl\w+|host|options|passfile|role)=[^&]*")

ENCODING_ADVICE = "in a password, write / as %2F, # as %23, ? as %3F and @ as %40, and after the host, write @ as %40"


class Secret(str):
    """A string whose repr hides it, because error trackers record the local variables of a traceback."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'***'"


def masked(url: str) -> str:
    """Return the URL with `***` in place of its passwords."""
    return _IN_LOGIN.sub(r"\1***@", _IN_QUERY.sub(r"\1***", url))


def has_misplaced_password(url: str) -> bool:
    """Return whether a URL parser would take a part of the password for the host, the path or an option.

    A parser looks for the host before the first "/", "?" or "#", even if an "@" follows.
    """
    login = _FREE_TEXT_OPTION.sub("", url).partition("://")[2].rpartition("@")[0]
    return ":" in login and any(delimiter in login for delimiter in "/?#")
