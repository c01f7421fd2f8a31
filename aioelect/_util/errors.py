"""Short descriptions of the exceptions that the user's code raises."""

from contextlib import suppress


def describe_error(error: BaseException) -> str:
    """Return the type and the message of an exception, or of each exception in a group."""
    if isinstance(error, BaseExceptionGroup):  # a group's own message contains only the number of errors
        return "; ".join(map(describe_error, error.exceptions))
    with suppress(Exception):  # the user's exception may have a broken `__str__`
        return f"{type(error).__name__}: {error}"
    return type(error).__name__
