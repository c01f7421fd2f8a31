"""Keeping the password of a URL out of messages, and out of the list of processes."""

import json
import os
import re
import sys

_ARGUMENTS = "_AIOELECT_ARGUMENTS"
_IN_LOGIN = re.compile(r"(://[^/\s]*?:).+@", re.DOTALL)
_IN_QUERY = re.compile(r"(password=)[^&]*")


def masked(url: str) -> str:
    """Return the URL with `***` for its passwords."""
    return _IN_LOGIN.sub(r"\1***@", _IN_QUERY.sub(r"\1***", url))


def hide_arguments() -> list[str]:
    """Return the program's arguments. If they contain a password, first restart the program with masked ones.

    All users of a machine can read the arguments of a process, but not its environment. So the real ones travel there.
    """
    if hidden := os.environ.pop(_ARGUMENTS, None):
        return list(json.loads(hidden))
    arguments = sys.argv[1:]
    if any(masked(argument) != argument for argument in arguments):
        environment = {**os.environ, _ARGUMENTS: json.dumps(arguments)}
        os.execve(sys.executable, [sys.executable, *map(masked, sys.orig_argv[1:])], environment)  # noqa: S606
    return arguments
