"""The times that follow from a ttl, in seconds.

Counted from when the last confirmed request was sent:

    0            1/3                          0.8          1 ttl
    |-------------|--------|-------------------|-----------|
                  renew    second attempt,     work is     another instance
                           beside the first    cancelled   may get the lock
"""

import random

RENEW_AT = 1 / 3
DEADLINE_AT = 0.8
MAX_TIMEOUT = 10.0  # of one request, however slow the store is
RELEASE_TIMEOUT = 2.0  # how long a caller waits for its release
FIRST_RELEASE_TIMEOUT = RELEASE_TIMEOUT / 3  # leaves time to replace a dead connection
EXPIRY_LAG = 0.002  # a store frees a name about a millisecond after its ttl


def renewal_due(ttl: float, confirmed_at: float) -> float:
    """When to renew. Rounded down a little, so that the renewals of many locks share a round trip."""
    due = confirmed_at + RENEW_AT * ttl
    return due - due % (ttl / 200)


def renewal_timeout(ttl: float) -> float:
    """How long a responsive store gets to answer a renewal. Three such attempts fit in before the deadline."""
    return min(0.14 * ttl, 5.0)


def renewal_pause(ttl: float) -> float:
    """The pause after a failed renewal."""
    return random.uniform(0.5, 1) * min(0.02 * ttl, 1.0)


def request_timeout(ttl: float) -> float:
    """How long a responsive store gets for other requests. Even with a short ttl, that is enough time to connect."""
    return max(renewal_timeout(ttl), 1.0)


def backoff(ttl: float, failures: int) -> float:
    """A pause that doubles with each failure in a row, with jitter."""
    return random.uniform(0.5, 1) * min(0.025 * 2.0 ** min(failures, 10), ttl, 5.0)


def grace(ttl: float, *, lost: bool) -> float:
    """How long cancelled work may clean up undisturbed. After a loss, at most half of what the lock has left."""
    return min(ttl / 10, 1.0) if lost else ttl / 3


def cancel_delay(ttl: float, *, lost: bool) -> float:
    """How long to leave work alone that other code has already cancelled.

    It is short, and zero after a loss: before Python 3.13, a task can seem cancelled when it isn't (gh-116720).
    """
    return 0.0 if lost else min(ttl / 10, 1.0)


def resign_pause(ttl: float) -> float:
    """How long an elector that has resigned lets the others go first."""
    return min(ttl / 3, 5.0)
