"""Durations: their defaults and limits, and the delays and deadlines that follow from them.

All that depends on the ttl is computed here. Durations are float seconds. They are converted to milliseconds only where
requests to a server are built.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from datetime import timedelta

from aioelect._errors import ConfigurationError

Duration = float | timedelta

MIN_TTL = 0.1
MAX_TTL = 24 * 3600.0
MAX_DURATION = 10 * 365 * 24 * 3600.0  # for any duration: a longer one has the wrong unit, and overflows in the store
MIN_INTERVAL = 0.01
LOCK_RETENTION, ROLE_RETENTION = 60.0, 3600.0  # minimum; short for locks, since there may be one per order
MIN_TRY = 0.001
MAX_RESPONSE = 5.0
MAX_FINISH = 8.0  # at most, unless set: Kubernetes gives a pod 30 s for its whole shutdown
TRIES = 3  # how many failed renewals fit between the interval and the renew deadline
SLACK = 0.01  # the work is stopped at least this long before the deadline
RELEASE_LIMIT = 2.0  # how long leaving a block may wait for the release, whatever the server does
EXPIRY_LAG = 0.0007  # Redis frees a name about 1 ms after its ttl, and no timer fires early
POLL_CAP = 60.0
BATCH_SHARE = 0.02  # share of the interval: renewals that are due this close to each other are sent together
_RESPONSE_SHARE = 0.75  # of a try's limit; the rest is the back-off before the next try


def seconds(field: str, value: object, *, least: float = 0.0, most: float = MAX_DURATION) -> float:
    """Return `value` as float seconds, or raise a ConfigurationError that names the field, the value and the limit."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise ConfigurationError(
            f"{field}={value!r} is a {type(value).__name__}; expected seconds as int or float, or a timedelta",
            reason=field,
        )
    try:
        result = float(value)
    except OverflowError:
        result = math.inf
    if not math.isfinite(result):
        raise ConfigurationError(f"{field}={value!r} is not a finite number of seconds", reason=field)
    if result < least:
        raise ConfigurationError(f"{field}={value!r} is too short: at least {least:g} s", reason=field)
    if result > most:
        raise ConfigurationError(f"{field}={value!r} is too long: at most {most:g} s", reason=field)
    return result


def optional_seconds(field: str, value: object) -> float | None:
    """Do the same as `seconds`, but allow None, which means no limit."""
    return None if value is None else seconds(field, value)


def drift(ttl: float) -> float:
    """Return the safety margin of a ttl: 1 % for clocks that run at different rates, 3 ms for rounding."""
    return ttl / 100 + 0.003


@dataclass(frozen=True, slots=True)
class Timing:
    """All durations of one lock or role, checked against each other."""

    ttl: float
    interval: float  # from the send of a confirmed renewal to the next one
    renew_deadline: float  # from the send of a confirmed renewal to the stop of the work
    drain: float  # how long cancelled work may take before it counts as overrun
    retention: float  # how long the fence record outlives the last renewal
    min_hold: float = 0.0  # how long the name stays taken, counted from the begin of the term
    finish: float = 0.0  # how long the work may finish its current step when the term is asked to end

    # Derived from the above. Computed once, since they are read at every step.
    try_limit: float = field(init=False)  # for one try, back-off included, so that three fit
    response_limit: float = field(init=False)  # how long one try waits for its answer
    validity: float = field(init=False)  # from the send of a confirmed renewal to the deadline
    tick: float = field(init=False)  # the longest time without reading the clock while a claim is held
    batch_window: float = field(init=False)  # how much earlier a renewal may be sent, to go with others

    def __post_init__(self) -> None:
        try_limit = (self.renew_deadline - self.interval) / TRIES
        object.__setattr__(self, "try_limit", try_limit)
        object.__setattr__(self, "response_limit", min(MAX_RESPONSE, try_limit * _RESPONSE_SHARE))
        object.__setattr__(self, "validity", self.ttl - drift(self.ttl))
        object.__setattr__(self, "tick", min(1.0, self.interval))
        object.__setattr__(self, "batch_window", self.interval * BATCH_SHARE)

    @classmethod
    def of(
        cls,
        ttl: Duration,
        *,
        renew_interval: Duration | None = None,
        renew_deadline: Duration | None = None,
        drain_limit: Duration | None = None,
        fence_retention: Duration | None = None,
        min_hold: Duration = 0.0,
        role: bool = False,
    ) -> Timing:
        """Check all durations against each other. Those that are unset get a default that scales with the ttl."""
        life = seconds("ttl", ttl, least=MIN_TTL, most=MAX_TTL)
        interval = life / 3 if renew_interval is None else seconds("renew_interval", renew_interval, least=MIN_INTERVAL)
        stop = 0.8 * life if renew_deadline is None else seconds("renew_deadline", renew_deadline)
        if interval >= life:
            raise ConfigurationError(
                f"renew_interval={interval:g} s is not below ttl={life:g} s, so the lock would expire before it is "
                f"renewed: use a third of the ttl ({life / 3:.3g} s), so that two renewals in a row may fail",
                reason="renew_interval",
            )
        latest = life - drift(life) - SLACK
        if stop > latest:
            raise ConfigurationError(
                f"renew_deadline={stop:g} s is too late for ttl={life:g} s: "
                f"at most ttl - drift - 10 ms = {latest:.4g} s",
                reason="renew_deadline",
            )
        if interval > stop - TRIES * MIN_TRY:
            raise ConfigurationError(
                f"renew_interval={interval:g} s leaves no room for {TRIES} tries before renew_deadline={stop:g} s",
                reason="renew_interval",
            )
        return cls(
            ttl=life,
            interval=interval,
            renew_deadline=stop,
            drain=life if drain_limit is None else seconds("drain_limit", drain_limit, least=MIN_INTERVAL),
            retention=max(ROLE_RETENTION if role else LOCK_RETENTION, 2 * life)
            if fence_retention is None
            else seconds("fence_retention", fence_retention, least=life),
            min_hold=seconds("min_hold", min_hold, most=life),
        )

    def without_renewal(self) -> Timing:
        """Return the timing for a term without background renewal, which may be used almost until its deadline."""
        return replace(self, renew_deadline=self.validity - SLACK)

    def for_a_role(self, finish_limit: Duration | None) -> Timing:
        """Return the timing for a role, whose work may finish its current step when the term is asked to end."""
        unset = finish_limit is None
        return replace(self, finish=min(self.ttl, MAX_FINISH) if unset else seconds("finish_limit", finish_limit))

    def renewal_due(self, sent_at: float) -> float:
        """Return when to renew next: up to 2 % of the interval early, so that many claims are due at the same time."""
        due = sent_at + self.interval
        return min(due, due // self.batch_window * self.batch_window)

    def retry_delay(self, chance: float) -> float:
        """Return the back-off after a failed renewal: at most a fifth of `try_limit`, jittered by `chance` (0 to 1)."""
        return min(MAX_RESPONSE, self.try_limit * (1 - _RESPONSE_SHARE)) * (0.2 + 0.6 * chance)

    def outage_delay(self, failures: int, chance: float) -> float:
        """Return a waiter's back-off after `failures` in a row: doubling, at most min(ttl, 5 s), jittered."""
        ceiling = min(self.ttl, 5.0)
        return float(min(ceiling, 0.05 * 2 ** min(failures, 16)) * (0.5 + 0.5 * chance))

    def poll_limit(self, notices: bool) -> float:
        """Return the longest sleep of a waiter.

        With notices, it may sleep for a whole ttl, so that waiting costs at most 1.25 commands per ttl. Without them,
        it polls ten times per ttl.
        """
        return max(5.0, min(self.ttl, POLL_CAP)) if notices else max(0.25, self.ttl / 10)

    def waiting_delay(self, remaining: float | None, *, notices: bool, chance: float) -> float:
        """Return how long a waiter sleeps after the answer "held for `remaining` more seconds"."""
        poll = self.poll_limit(notices) * (1.0 if notices else 0.9 + 0.2 * chance)
        return poll if remaining is None else min(poll, max(0.0, remaining) + EXPIRY_LAG * (1 + chance / 2))

    def wakeup_delay(self, chance: float) -> float:
        """Return a short random delay after a release, so that the waiting processes don't all ask at once."""
        return 0.001 * chance

    def resign_pause(self) -> float:
        """Return how long a candidate that resigned waits before it competes again."""
        return min(self.interval, 5.0)

    def fairness_delay(self) -> float:
        """Return how long a process that has had several terms in a row lets the others go first."""
        return min(0.01, self.ttl / 20)
