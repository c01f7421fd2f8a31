"""The warnings about work that hangs, fails or is cut off where no exception can tell the user."""

import logging
from functools import partial

from aioelect._core.context import LockContext
from aioelect._util.log import log_throttled, logger


def warn_of_cancelled_task(source: object, name: str, function: object) -> None:
    """Report a `start_soon()` task that other code has cancelled. This is throttled for the store `source`."""
    while isinstance(function, partial):
        function = function.func
    function_name = getattr(function, "__qualname__", type(function).__qualname__)  # a repr may contain a password
    message = (
        "%s: the start_soon() task %r was cancelled, but not by aioelect, and the term continues without it. If that "
        "is unintended, check that the task itself closes each client or task group that it opens"
    )
    topic = "cancelled task", function_name  # tasks that are cancelled on purpose must not hide another function's
    log_throttled(source, topic, logging.WARNING, message, name, function_name)


def warn_of_failed_thread(source: object, name: str, error: BaseException) -> None:
    """Report the exception of a cancelled call. Many can fail at once, so this is throttled for the store `source`."""
    kind = type(error).__name__
    message = "%s: the thread of a cancelled call raised %s: %s"
    log_throttled(source, ("failed thread", kind), logging.WARNING, message, name, kind, error, traceback_of=error)


def warn_of_hung_thread(source: object, name: str) -> None:
    """Report the thread of a cancelled call that hasn't returned.

    `source` identifies the term, for throttling, so that other locks' threads can't suppress a leader's only warning.
    """
    message = (
        "%s: a thread is still running one ttl after its term.to_thread() call timed out or was cancelled, and "
        "keeps the lock until it returns: give its blocking calls their own timeouts, and check term.stopping "
        "between them. If it never returns, end this process with SIGKILL"
    )
    log_throttled(source, "hung thread", logging.WARNING, message, name)


def warn_of_hung_iteration(name: str, seconds: float) -> None:
    """Report an iteration of `Term.every()` that takes too long."""
    message = (
        "%s: an iteration of term.every() has been running for %g s, and no other instance can take over while "
        "it hangs: limit its I/O with asyncio.timeout(), and run blocking code with term.to_thread()"
    )
    logger.warning(message, name, seconds)


def warn_of_shutdown_timeout(context: LockContext) -> None:
    """Report a leader or a partition whose work has not ended in time. A job's attempt has its own report."""
    if context.kind in ("election", "partition"):
        message = (
            "%s: the work has not ended within shutdown_timeout (%g s), and may be cut off: end it when term.stopping "
            "is true, or increase the timeout"
        )
        topic = "shutdown timeout", context.kind  # many partitions must not suppress a leader's only warning
        log_throttled(context.traffic, topic, logging.WARNING, message, context.name, context.shutdown_timeout)
