"""When a Lease has expired. The server doesn't say, and the times in a Lease come from another machine's clock."""

from aioelect._util import clock
from aioelect.stores.kubernetes.lease import Lease


class Expiry:
    """client-go's rule: a Lease has expired once we have seen it unchanged for its holder's duration.

    We see a renewal only after it was sent, so we always count from later than the holder does. To forget something,
    as two threads here may, only starts the count again.
    """

    def __init__(self) -> None:
        self._first_seen: dict[str, dict[object, float]] = {}

    def observe(self, lease: Lease) -> float:
        """Note a Lease that has just been read. Return the seconds until this version may be taken, or 0."""
        if not lease.holder:
            self._first_seen.pop(lease.name, None)
            return 0.0
        now, renewal = clock.now(), (lease.holder, lease.renewed_at, lease.duration)
        seen = {**self._first_seen.get(lease.name, {})}
        since = seen.setdefault(renewal, now)
        self._first_seen[lease.name] = dict(list(seen.items())[-2:])  # two, since a reply and an event may cross
        return max(0.0, lease.duration - (now - since))
