"""Decides when a lease has expired. The server doesn't say, and the times in a lease come from another machine."""

from datetime import UTC, datetime

from aioelect._util import clock
from aioelect.stores._cas.driver import Entry


class Expiry:
    """Applies client-go's rule: a lease has expired once we have seen it unchanged for its holder's duration.

    We see a renewal only after it was sent, so we always start counting later than the holder does. If two threads
    overwrite each other's notes, the count merely starts again.
    """

    def __init__(self) -> None:
        self._first_seen: dict[str, dict[object, float]] = {}

    def observe(self, entry: Entry) -> float:
        """Note an entry that has just been read. Return the seconds until this version may be taken, or 0."""
        lease = entry.lease
        if lease is None:
            self._first_seen.pop(entry.key, None)
            return 0.0
        now, renewal = clock.now(), (lease.holder, lease.renewed_at, lease.duration)
        seen = {**self._first_seen.get(entry.key, {})}
        since = seen.setdefault(renewal, now)
        self._first_seen[entry.key] = dict(list(seen.items())[-2:])  # two, since a reply and an event may cross
        return max(0.0, lease.duration - (now - since))


def seems_abandoned(written_at: datetime | None, duration: float) -> bool:
    """Guess from the wall clock whether a lease has expired. This only decides whether it is worth waiting for."""
    return written_at is None or (datetime.now(UTC) - written_at).total_seconds() > duration
