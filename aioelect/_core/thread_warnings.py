"""The warnings about a thread whose call has been cancelled, so that its caller can't report what becomes of it."""

import logging

from aioelect._util.log import log_throttled


def warn_of_failed_thread(source: object, name: str, error: BaseException) -> None:
    """Report the thread's exception. Many threads can fail at once, so this is throttled for the store `source`."""
    kind = type(error).__name__
    message = "%s: the thread of a cancelled call raised %s: %s"
    log_throttled(source, ("failed thread", kind), logging.WARNING, message, name, kind, error, traceback_of=error)


def warn_of_hung_thread(source: object, name: str) -> None:
    """Report a thread that hasn't returned.

    `source` identifies the term, for throttling, so that other locks' threads can't suppress a leader's only warning.
    """
    message = (
        "%s: a thread is still running one ttl after its term.to_thread() call timed out or was cancelled, and "
        "keeps the lock until it returns: give its blocking calls their own timeouts, and check term.stopping "
        "between them. If it never returns, end this process with SIGKILL"
    )
    log_throttled(source, "hung thread", logging.WARNING, message, name)
