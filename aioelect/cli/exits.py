"""Our own exit codes. They follow sysexits.h and the shells."""

import enum

from aioelect import AioelectError, ConfigurationError, StoreRejected, StoreUnavailable


class Exit(enum.IntEnum):
    """Why the program has ended."""

    FAILED = 1
    USAGE = 64
    UNAVAILABLE = 69
    NOT_ACQUIRED = 75
    LOST = 76
    REJECTED = 77
    NOT_EXECUTABLE = 126
    NOT_FOUND = 127
    INTERRUPTED = 130


def exit_code(error: AioelectError) -> Exit:
    """Return the code for an error that any command may meet."""
    match error:
        case ConfigurationError():
            return Exit.USAGE
        case StoreUnavailable():
            return Exit.UNAVAILABLE
        case StoreRejected():
            return Exit.REJECTED
        case _:
            return Exit.FAILED
