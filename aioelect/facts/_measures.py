"""The metrics, and how each fact changes them. `aioelect.metrics` and `aioelect.tracing` export them.

This module imports no metrics library, so that Prometheus and OpenTelemetry count the same.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from aioelect import facts

LOCKS = "_locks"
OTHER = "_other"

_logger = logging.getLogger("aioelect")
_WAITS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 3600)
_TRIPS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5)
_HOLDS = (0.01, 0.1, 1, 10, 60, 600, 3600, 6 * 3600, 24 * 3600, 7 * 24 * 3600)
_SHARES = (0.05, 0.1, 0.15, 0.2, 0.25, 0.3, 0.35, 0.4, 0.45, 0.5, 0.6, 0.8)
_ENDS = tuple(reason.value for reason in facts.EndReason)


@dataclass(frozen=True, slots=True)
class Instrument:
    """One metric."""

    kind: Literal["counter", "sum", "gauge", "histogram"]
    text: str
    unit: Literal["", "seconds", "ratio"] = ""
    buckets: tuple[float, ...] = ()
    label: str | None = None  # another label, besides the name
    first: tuple[str, ...] = ()  # values of that label that exist from the start
    named: bool = True  # has a label for the name of the lock or role


INSTRUMENTS = {
    "candidates": Instrument("sum", "Electors of this process that compete or lead."),
    "ttl": Instrument("gauge", "The ttl as configured.", "seconds"),
    "acquired": Instrument("counter", "Terms that began in this process."),
    "terms_ended": Instrument("counter", "Terms that are over, by reason.", label="reason", first=_ENDS),
    "release_already_lost": Instrument(
        "counter", "Releases that came too late: the lock had run out while its work went on."
    ),
    "renewal_failure": Instrument("counter", "Renewals without a clear answer."),
    "doubtful_terms": Instrument("counter", "Times that a term became doubtful: a renewal failed, the work goes on."),
    "drain_overrun": Instrument("counter", "Cancelled work that took longer than the drain limit."),
    "work_failed": Instrument("counter", "Errors of work under running(), or of a consumer of a partition."),
    "fence_refusal": Instrument("counter", "Late writes that a guard refused, because a newer holder had written."),
    "store_error": Instrument(
        "counter", "Requests without a usable answer, by class.", label="error", first=("timeout", "connection")
    ),
    "acquisition_wait": Instrument("histogram", "From the first try of an acquisition to the win.", "seconds", _WAITS),
    "hold": Instrument("histogram", "From the win to the stop of the work.", "seconds", _HOLDS),
    "failover": Instrument(
        "histogram",
        "From the last sign of life of the previous holder until this process has it.",
        "seconds",
        _WAITS,
    ),
    "renewal_round_trip": Instrument("histogram", "From the send of a renewal to its confirmation.", "seconds", _TRIPS),
    "renewal_life_left": Instrument(
        "histogram",
        "Share of the ttl that was left before the work would be stopped, when a renewal was confirmed or failed.",
        "ratio",
        _SHARES,
    ),
    "loop_stalls": Instrument("counter", "Times that a watched event loop was blocked for a third of the ttl."),
    "loop_lag": Instrument(
        "histogram",
        "How late the event loop served a timer, looked at once a second at most while a term is held.",
        "seconds",
        _WAITS[:14],
        named=False,
    ),
}
FIRST_VALUES = frozenset(value for instrument in INSTRUMENTS.values() for value in instrument.first)

LEADS = {
    "is_leader": Instrument("sum", "1 while this process leads, by its clock; else 0."),
    "leads_until_timestamp": Instrument(
        "gauge",
        "Unix time until which this process leads unless it renews, or has led; 0: never did, or a free lock.",
        "seconds",
    ),
}
"""Gauges for the two numbers that `LeadingTerms.read` returns, in this order."""

Measure = tuple[str, float, str | None]  # key in INSTRUMENTS, amount, value of the other label


def measures(fact: facts.Fact) -> tuple[Measure, ...]:  # noqa: C901 - one case for each kind of fact
    """Return what a fact adds to which metrics."""
    match fact:
        case facts.TermBegan(waited=waited, failover=failover):
            began = ("acquired", 1, None), ("acquisition_wait", waited, None)
            return began if failover is None else (*began, ("failover", failover, None))
        case facts.TermStopped(held=held):
            return (("hold", held, None),)
        case facts.TermOver(outcome=facts.ReleaseOutcome.ALREADY_LOST):
            return ("terms_ended", 1, fact.reason.value), ("release_already_lost", 1, None)
        case facts.TermOver():
            return (("terms_ended", 1, fact.reason.value),)
        case facts.RenewalConfirmed(term=term):
            left = fact.life_left / term.ttl
            return ("renewal_round_trip", fact.round_trip, None), ("renewal_life_left", left, None)
        case facts.RenewalFailed(term=term, failures=failures):
            failed = ("renewal_failure", 1, None), ("renewal_life_left", fact.life_left / term.ttl, None)
            return failed if failures > 1 else (*failed, ("doubtful_terms", 1, None))
        case facts.LoopLag(seconds=seconds):
            return (("loop_lag", seconds, None),)
        case facts.LoopStalled():
            return (("loop_stalls", 1, None),)
        case facts.DrainOverrun():
            return (("drain_overrun", 1, None),)
        case facts.WorkFailed():
            return (("work_failed", 1, None),)
        case facts.StoreFailed(reason=reason):
            return (("store_error", 1, reason),)
        case facts.WriteRefused():
            return (("fence_refusal", 1, None),)
        case facts.Declared(ttl=ttl, role=True):
            return ("ttl", ttl, None), ("candidates", 0, None)
        case facts.CandidacyBegan():
            return (("candidates", 1, None),)
        case facts.CandidacyOver():
            return (("candidates", -1, None),)
        case _:
            return ()


class Labels:
    """Maps the name of a lock or role to the value of its label.

    Each role has its own value, and all locks share one. The user can pass a function, `chosen`, to change that.
    """

    def __init__(self, chosen: Callable[[str], str] | None) -> None:
        self._chosen = chosen
        self._roles: set[str] = set()  # never shrinks: a service has few roles

    def of(self, name: str) -> str:
        """Return the label value of a name."""
        if self._chosen is not None:
            return self._chosen(name)
        return name if name in self._roles else LOCKS

    def of_fact(self, fact: facts.Fact) -> str | None:
        """Return the label value that a fact counts under, or None if the fact has no name."""
        if isinstance(fact, facts.Declared) and fact.role:
            self._roles.add(fact.name)
        name: str | None = getattr(getattr(fact, "term", fact), "name", None)
        return None if name is None else self.of(name)


class LeadingTerms:
    """The terms of one label value that lead, by the local clock, and until when."""

    def __init__(self) -> None:
        # Maps the id of a term to its `TermBegan`. A term that sends no facts is itself the key, and its value is None.
        self.terms: dict[Any, facts.TermBegan | None] = {}
        self._role = False
        self._until = 0.0  # Unix time until which one of them leads, or has led
        self._prune_at = 32

    def update(self, fact: facts.Fact) -> bool:
        """Update from a fact. Return True if something has changed."""
        match fact:
            case facts.TermBegan(term=term):
                self.terms[term.id] = fact
                if len(self.terms) > self._prune_at:  # terms of try_acquire() may never be released
                    self.read()
                    self._prune_at = 2 * len(self.terms) + 32
                self._prolong(fact)
            case facts.RenewalConfirmed(term=term):
                self._prolong(self.terms.get(term.id))
            case facts.TermStopped(term=term) | facts.TermOver(term=term):
                if self.terms.pop(term.id, None) is not None and not self.terms:
                    self._until = min(self._until, time.time())
            case facts.Declared(role=True):
                self._role = True
                return False
            case _:
                return False
        return True

    def read(self) -> tuple[int, float]:
        """Return how many terms lead now, and until when. Any thread may call it."""
        longest, now = 0.0, time.time()
        for key, began in self.terms.copy().items():
            left = (began or key).leads_for()
            if left <= 0.0:  # it will not lead again
                self.terms.pop(key, None)
            longest = max(longest, left)
        self._until = now + longest if longest else min(self._until, now)
        return self.last()

    def last(self) -> tuple[int, float]:
        """Return the same from the last update, without asking each term: there may be thousands of locks."""
        # 0.0 for locks that nobody holds: it doesn't matter when one was last held, and not every release sends a fact.
        return len(self.terms), self._until if self._role or self.terms else 0.0

    def _prolong(self, began: facts.TermBegan | None) -> None:
        if began is not None:
            self._until = max(self._until, time.time() + began.leads_for())


def limited_label(value: str, known: set[str], limit: int, what: str) -> str:
    """Return `value` while there are at most `limit` different ones, and "_other" for all further ones.

    `known` collects the values so far. `what` names them in the warning.
    """
    if value in known or len(known) < limit:
        known.add(value)
        return value
    if OTHER not in known:
        known.add(OTHER)
        message = "metrics: more than %d %s; %r and all further ones count as %r (see docs/metrics.md)"
        _logger.warning(message, limit, what, value, OTHER)
    return OTHER
