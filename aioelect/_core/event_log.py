"""The log lines of events."""

import logging

from aioelect import events
from aioelect._util.log import logger


def log_event(event: events.Event) -> None:
    """Log an event, if it is worth a line."""
    name = event.name
    routine = logging.INFO if event.kind in ("election", "partition") else logging.DEBUG
    match event:
        case events.Acquired():
            logger.log(routine, "%s: acquired by %s after %.3f s", name, event.term.identity, event.waited)
        case events.Ended(already_lost=True):
            logger.warning("%s: the lock was already gone when its work ended, after %.3f s", name, event.held)
        case events.Ended():
            logger.log(routine, "%s: the term ended after %.3f s (%s)", name, event.held, event.reason)
        case events.RequestFailed():
            level = logging.WARNING if event.failures == 1 else logging.DEBUG  # one warning for each outage
            logger.log(level, "%s: the %s request failed: %s", name, event.request, event.error)
        case events.Lost():
            logger.warning("%s", event.error)
        case events.WorkFailed():
            logger.error("%s: the work raised", name, exc_info=event.error)
        case events.WorkOverran():
            logger.error("%s: the work is still running a ttl after it was cancelled", name)
        case events.JobEnded(outcome="succeeded"):
            logger.info("%s: the run due at %s succeeded in %.3f s", name, event.due, event.duration)
        case events.JobEnded():
            level, then = (logging.ERROR, "giving up") if event.final else (logging.WARNING, "will try again")
            message = "%s: attempt %d of the run due at %s: %s, %s"
            logger.log(level, message, name, event.attempt, event.due, event.outcome, then, exc_info=event.error)
