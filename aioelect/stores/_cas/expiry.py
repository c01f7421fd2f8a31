"""Decides when a lease has expired.

The server doesn't expire leases, and the times in a lease come from another machine's clock, so they can't be trusted.
"""

from datetime import UTC, datetime

from aioelect._util import clock
from aioelect.stores._cas.driver import Entry


class Expiry:
    """Tracks for how long each lease has stayed unchanged, to decide when it has expired.

    This is client-go's rule: a lease has expired once this process has seen it unchanged for `lease.duration`. This
    process sees a renewal only after the holder has sent it, so the countdown here always starts later than the
    holder's own countdown.

    No mutex is needed. If two threads overwrite each other's observations, the countdown restarts, which is safe.
    """

    def __init__(self) -> None:
        self._first_seen: dict[str, dict[object, float]] = {}

    def observe(self, entry: Entry) -> float:
        """Note a version of a key that has just been read, and return the seconds until its lease expires.

        Return 0 if the lease has expired or the lock is free.
        """
        lease = entry.lease
        if lease is None:
            self._first_seen.pop(entry.key, None)
            return 0.0
        now = clock.now()
        renewal = (lease.holder, lease.renewed_at, lease.duration)
        seen = {**self._first_seen.get(entry.key, {})}
        since = seen.setdefault(renewal, now)
        # Keep the last two renewals, because a reply and a watch event may arrive out of order.
        self._first_seen[entry.key] = dict(list(seen.items())[-2:])
        return max(0.0, lease.duration - (now - since))


def seems_abandoned(written_at: datetime | None, duration: float) -> bool:
    """Guess from the wall clock whether a lease has expired.

    A wrong guess is safe. It only decides whether the caller waits for the lease to expire, never who holds the lock.
    """
    return written_at is None or (datetime.now(UTC) - written_at).total_seconds() > duration
