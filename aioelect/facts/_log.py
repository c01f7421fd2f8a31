"""What the log says about each fact, and at which level."""

import enum
import logging

from aioelect import facts
from aioelect._errors import StoreError, reason_of

_logger = logging.getLogger("aioelect")
_HOLDER = "%(identity)s (token %(token)d, term %(id)s)"


def log(fact: facts.Fact) -> None:  # noqa: C901 - one case for each kind of fact
    """Log a fact: INFO for state changes, one WARNING at each end of an outage, ERROR if a person has to act."""
    level, reason, trace = logging.WARNING, getattr(fact, "reason", None), None
    match fact:  # the most frequent facts first, since each case takes time
        case facts.TermBegan():
            level, message = logging.INFO, f"{_HOLDER} has the lock"
        case facts.TermStopped(reason=facts.EndReason.EXPIRED | facts.EndReason.TAKEN):
            message = "the lock was lost after %(held).3f s: %(cause)s"
        case facts.TermStopped(cause=str()):
            message = f"the work of {_HOLDER} is cancelled: %(cause)s"
        case facts.TermStopped():
            level, message = logging.DEBUG, f"{_HOLDER} stops"
        case facts.TermOver(outcome=facts.ReleaseOutcome.ALREADY_LOST):
            reason = fact.outcome
            message = (
                f"{_HOLDER} lost the lock while its work went on; another copy may have worked at the same time: check "
                "what both have written"
            )
        case facts.TermOver(outcome=facts.ReleaseOutcome.UNKNOWN):
            reason = fact.outcome
            message = f"the release by {_HOLDER} was not confirmed, so the lock ends with its ttl: %(cause)s"
        case facts.TermOver(reason=facts.EndReason.DROPPED):
            message = (
                f"the term of {_HOLDER} was dropped without a release, so others have to wait for the ttl: call "
                "term.release(), or use 'async with'"
            )
        case facts.TermOver(outcome=None):
            level = logging.INFO
            message = f"the work of {_HOLDER} has ended; nothing was released"
        case facts.TermOver():
            level, message = logging.INFO, f"{_HOLDER} has released the lock"
        case facts.RenewalFailed(failures=1):
            message = (
                f"a renewal failed; the work of {_HOLDER} goes on, and is stopped in %(life_left).3f s if no other "
                "succeeds: %(cause)s"
            )
        case facts.RenewalFailed():
            level, message = logging.DEBUG, f"a renewal by {_HOLDER} failed again: %(cause)s"
        case facts.RenewalRecovered():
            message = f"renewed again by {_HOLDER} after %(failures)d failures in %(lasted).3f s"
        case facts.DrainOverrun():
            level, reason = logging.ERROR, facts.EndReason.OVERRUN
            message = (
                f"the cancelled work of {_HOLDER} still runs after the drain limit of %(limit).3f s; others take over "
                "after the ttl, and this copy does not compete before that work has ended"
            )
        case facts.WriteRefused():
            reason = "stale"
            message = (
                "a write to %(resource)s with token %(token)d was refused: a newer holder has written, with token "
                "%(newest)d"
            )
        case facts.StepDownAsked():
            level = logging.INFO
            message = f"{_HOLDER} is asked to step down{' in favour of %(to)s' if fact.to else ''}"
        case facts.StepDownHookFailed():
            level = logging.ERROR
            message = f"before_step_down of {_HOLDER} failed, and it steps down all the same: %(cause)s"
        case facts.FitnessChanged(fit=True):
            message = "%(identity)s is ready to lead again"
        case facts.FitnessChanged():
            message = "%(identity)s is not ready to lead: %(cause)s"
        case facts.LongWait():
            message = (
                "task %(waiter)r has waited %(waited).3f s for a lock held by %(holder)s of this same process; if they "
                "wait for each other, neither goes on: take the lock once, around both"
            )
        case facts.StoreFailed():
            level, message = logging.DEBUG, "a request to %(request)s got no usable answer: %(reason)s"
        case facts.StoreFailing():
            level = logging.ERROR if fact.candidate else logging.WARNING
            message = "the store does not answer, and this copy (%(identity)s) keeps trying: %(cause)s"
        case facts.StoreRecovered():
            message = "the store answers %(identity)s again, after %(lasted).3f s"
        case facts.CandidacyFailed(error=error):
            level, reason = logging.ERROR, reason_of(error)
            trace = None if isinstance(error, StoreError) else error  # the store's message says what to change
            message = "%(identity)s has stopped competing for leadership; fix this, and restart it: %(error)s"
        case facts.WorkFailed(error=error):
            level, reason, trace = logging.ERROR, reason_of(error), error
            message = (
                "the work of %(identity)s failed; another copy may lead now, and this one competes again in "
                "%(again_in).3f s: %(error)s"
            )
        case facts.WorkReturned():
            message = (
                f"the work of {_HOLDER} has returned; this copy goes on leading, and nothing runs. If the work has "
                "started something, write it as an async generator function: start it, 'yield', stop it"
            )
        case _:
            return
    log_message(level, message, fact, reason, trace)


def log_message(
    level: int, message: str, fact: facts.Fact, reason: object = None, trace: Exception | None = None
) -> None:
    """Log a message, formatted with the fields of a fact and of its term.

    Every record has the same five extra attributes, such as `lease_name` and `token`.
    """
    if not _logger.isEnabledFor(level):
        return
    term = getattr(fact, "term", None)
    values = {**(term._asdict() if term else {}), **(fact._asdict() if isinstance(fact, tuple) else {})}
    if "error" in values:
        values["error"] = f"{type(values['error']).__name__}: {values['error']}"
    extra = {
        "lease_name": values["name"],  # a log record has a "name" of its own
        "identity": values.get("identity"),
        "token": values.get("token"),
        "term_id": values.get("id"),
        "reason": reason.value if isinstance(reason, enum.Enum) else reason,
    }
    said = f"%(name)s: {message}"
    _logger.log(level, said, values, extra=extra, exc_info=trace)
