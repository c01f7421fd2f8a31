"""Turns a driver's stream of changes into notifications for watchers."""

from aioelect.stores._cas.driver import Driver, Entry
from aioelect.stores._cas.expiry import Expiry
from aioelect.stores._common.batching_failover import BatchingFailover
from aioelect.stores._common.per_loop import PerLoop
from aioelect.stores._common.watchers import Watchers

_POLL = 2.0  # the same as client-go's default retry period


class Changes:
    """Notifies the watchers in one event loop when the holder of a lock changes or a record is written.

    Watchers are not notified of renewals. Renewals are still passed on to `Expiry`, so a waiter can take over one
    ttl after the holder's last renewal.
    """

    def __init__(self, failover: PerLoop[BatchingFailover[Driver]], expiry: Expiry) -> None:
        self.watchers = Watchers(self._listen, poll=_POLL)
        self._failover = failover
        self._expiry = expiry
        self._states: dict[str, object] = {}

    async def _listen(self) -> None:
        self._states.clear()
        with self._failover.use() as failover:
            await failover.follow(lambda driver: driver.follow(self.watchers.established, self._on_change))

    def _on_change(self, entry: Entry) -> None:
        self._expiry.observe(entry)
        # The stream may skip both the acquisition and the release of a lock. A free lock with a new revision is
        # therefore reported as a change, even if the lock was also free before.
        state = (entry.lease.holder, entry.lease.duration) if entry.lease else entry.revision
        if self._states.get(entry.key) != state:
            self._states[entry.key] = state
            self.watchers.changed(entry.key)
