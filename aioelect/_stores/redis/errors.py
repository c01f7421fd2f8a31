"""Classify the errors of Redis and of the connection to it, and turn them into aioelect's exceptions.

redis-py spreads an error over a class, a text and, in newer versions, a code. This module restores what the server said
as an `ErrorReply`. The tables below decide what it means for the caller. Texts are redacted, since the reply to an
unknown command repeats its arguments, which may hold an owner value or a password.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from redis import exceptions as redis_errors

from aioelect._stores.failure import CHECK_SERVER, Failure


class ErrorReply(NamedTuple):
    """An error reply: its code (`ERR` if the server gave none) and its redacted text."""

    code: str
    text: str


# Refusals that soon end by themselves: worth another try in the time that is left.
_UNAVAILABLE = {
    "LOADING": "the server is still loading its data",
    "TRYAGAIN": "the hash slot is being moved",
    "CLUSTERDOWN": "the cluster is down",
    "MASTERDOWN": "the server has lost its master",
    "MOVED": "the hash slot is served by another node (a cluster needs a RedisCluster client)",
    "ASK": "the hash slot is being moved to another node",
    "BUSY": "the server is busy with somebody's script",
    "READONLY": "the server is a replica (a failover, or the address of a replica)",
    "UNBLOCKED": "the server changed its role",
    "NOMASTERLINK": "the server has lost its master",
}

LOST = Failure("connection", f"no connection to the server: {CHECK_SERVER} (it was lost)")

# Refusals that can end by themselves, but not soon.
_PASSING = {
    "OOM": "the server is out of memory: raise maxmemory, or free some",
    "MISCONF": "the server refuses writes because it cannot persist them: look into its log and its disk",
    "NOREPLICAS": "the server refuses writes because too few replicas are connected (min-replicas-to-write)",
}

# Refusals that last until the user changes something.
_REJECTED = {
    "NOAUTH": "the server wants a password: give the client one",
    "WRONGPASS": "the server refused the user name or password: correct the client's credentials",
    "NOPERM": "the server user lacks a permission: grant what the documented ACL line lists",
    "WRONGTYPE": "a key of this name holds something else: choose another name or prefix",
    "UNKNOWN COMMAND": "the server, or a proxy before it, does not know a command: let EVAL and EVALSHA pass",
    "NO AOF": "the server keeps no append-only file: set appendonly yes, or do without fsync",
    "NO PASSWORD": "the server has no password: give the client none",
    "NO DATABASE": "the server has no such database: correct the client's db",
    "CROSSSLOT": "the keys of one name are in different hash slots: the prefix must not contain braces",
}

# By a part of their text: errors without a code of their own, and those whose code older versions of redis-py cut off.
_SAID = {
    "Authentication required": "NOAUTH",
    "invalid username-password": "WRONGPASS",
    "has no permissions": "NOPERM",
    "loading the dataset": "LOADING",
    "appendonly is disabled": "NO AOF",
    "without any password configured": "NO PASSWORD",
    "DB index is out of range": "NO DATABASE",
    "SELECT is not allowed": "NO DATABASE",
}

# With these, the server turns away a new connection, whatever was asked.
_TURNED_AWAY = {
    "max number of clients": "the server has too many clients: raise its maxclients, or use fewer connections",
    "in protected mode": "the server refuses clients from other machines: give it a password, or change protected-mode",
}

# The first two are compiled on first use, since few servers ever send such errors.
_ACL_IN_SCRIPT = r"ACL failure in script|can't run this command or subcommand|can't publish to the channel"
_NESTED = rf"(?:^|[\s:])-?({'|'.join([*_UNAVAILABLE, *_PASSING, *_REJECTED])})\s"
_ECHO = re.compile(r"(unknown (?:sub)?command[^,]{0,40}).*", re.IGNORECASE | re.DOTALL)
_CODE = re.compile(r"([A-Z][A-Z]+)(?: |$)(.*)", re.DOTALL)


def parse_error_reply(text: str) -> ErrorReply:
    """Parse the line of an error reply."""
    match = _CODE.match(text)
    return ErrorReply("ERR", redacted(text)) if match is None else ErrorReply(match[1], redacted(match[2]))


def hang_up_reason(reply: ErrorReply) -> Failure | None:
    """Return why the server closes the connection after this error; None if it is the reply to a command."""
    for text, meaning in _TURNED_AWAY.items():
        if text in reply.text:
            return Failure("connection", meaning)
    if "Protocol error" not in reply.text:
        return None
    if "unauthenticated" in reply.text:
        # Sent instead of NOAUTH if the request is longer than a client may send before it has logged in.
        return classify(ErrorReply("NOAUTH", reply.text))
    return Failure("connection", f"the server did not understand a request and hung up (server: {reply.text})")


def failure_of(error: BaseException | ErrorReply) -> Failure:
    """Classify an error reply, a lost connection or a failed handshake."""
    if isinstance(error, ErrorReply):
        return classify(error)
    replies = redis_errors.ResponseError | redis_errors.BusyLoadingError | redis_errors.AuthenticationError
    if isinstance(error, replies) and "Protocol error" not in str(error):  # after that, the server hangs up
        code, text = getattr(error, "status_code", None), str(error)
        return classify(ErrorReply(code, redacted(text)) if isinstance(code, str) else parse_error_reply(text))
    if isinstance(error, redis_errors.TimeoutError | TimeoutError):
        return Failure("timeout", f"the server could not be reached in time: {CHECK_SERVER}")
    if isinstance(error, redis_errors.RedisError | OSError):
        return Failure("connection", f"no connection to the server: {CHECK_SERVER} ({redacted(str(error))})")
    # From the user's credential provider or connection class: the text might hold a secret.
    return Failure("connection", f"no connection to the server: {CHECK_SERVER} ({type(error).__name__})")


def redacted(text: str) -> str:
    """Cut off the text after the name of an unknown command, since the server repeats the arguments there."""
    return _ECHO.sub(r"\1", text)


def classify(reply: ErrorReply) -> Failure:
    code, whole = reply.code, f"{reply.code} {reply.text}"
    if code not in _UNAVAILABLE and code not in _PASSING and code not in _REJECTED:
        # Redis 6.2 puts the error of a command in a script somewhere inside the text of the script's error.
        if re.search(_ACL_IN_SCRIPT, whole):  # older versions of redis-py take its first word for a code
            code = "NOPERM"
        elif nested := re.search(_NESTED, reply.text):
            code = nested[1]
        elif _ECHO.search(reply.text):
            code = "UNKNOWN COMMAND"
        else:
            code = next((known for text, known in _SAID.items() if text in whole), code)
    said = f"(server: {whole})"
    if code in _UNAVAILABLE:
        return Failure(code.lower(), f"{_UNAVAILABLE[code]}: try again when that is over {said}")
    if code in _PASSING:
        return Failure(code.lower(), f"{_PASSING[code]} {said}", rejected=True, passing=True)
    if code in _REJECTED:
        return Failure(code.lower(), f"{_REJECTED[code]} {said}", rejected=True)
    return Failure(
        "unknown answer", f"the server refused, for a reason that aioelect doesn't know {said}", rejected=True
    )
