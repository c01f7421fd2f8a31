"""The conditional writes that acquire, renew and release a lock."""

import hashlib
import time
from datetime import UTC, datetime

from aioelect._core.protocols import Claim
from aioelect._util import clock
from aioelect.stores._cas.driver import Entry, LeaseValue
from aioelect.stores._cas.operation import Operation


def holder_of(claim: Claim) -> str:
    """Return the string that identifies one acquisition (a claim) as the holder of a lease.

    The string is unique to the claim. It contains only a hash of `claim.owner`, because that value is secret.
    """
    return f"{claim.identity}_{hashlib.sha256(claim.owner.encode()).hexdigest()[:24]}"


class Tenure:
    """Sends the writes for one acquisition of a lock (one `Claim`), from the attempt to acquire it to its release.

    The object remembers the latest version of the lock's key, so most renewals and releases need only a write and no
    read. Until an acquisition is confirmed, this is the version that the acquisition tries to replace.
    """

    def __init__(self, claim: Claim, entry: Entry) -> None:
        self.token: int | None = None
        self._claim = claim
        self._holder = holder_of(claim)
        self._entry = entry
        self._last_overwritten: int | None = None  # the revision that the latest write tried to replace
        self._epoch = time.time() - clock.now()
        self._acquired_at: datetime | None = self._now()

    async def acquire(self, operation: Operation) -> bool:
        """Acquire the lock. Return False if another write has changed the key since it was read."""
        lease = self._entry.lease
        if lease and lease.holder == self._holder:  # the reply to an earlier attempt was lost
            self.token = lease.token
            self._acquired_at = lease.acquired_at
            return await self.update(operation, self._claim.ttl)
        if not await self._write(operation, self._entry, self._claim.ttl):
            return False
        self.token = self._entry.revision
        return True

    async def release(self, operation: Operation) -> bool:
        """Release the lock, and return whether the lease was still ours."""
        # If `acquire` got no reply, its write may still be in flight. Writing a newer version makes that write fail.
        if not self._holds(self._entry) and await self._write(operation, self._entry, None):
            return False
        return await self.update(operation, None)

    async def update(self, operation: Operation, seconds: float | None) -> bool:
        """Extend the lease to `seconds` from now, or clear it if that is None. Return False if it is no longer ours."""
        entry = self._entry
        # We have already sent a write to replace this version, such as a concurrent renewal, and it may have succeeded
        # without our seeing the reply. Read the key first: on an overloaded server, a read is much cheaper than a write
        # that fails.
        if entry.revision == self._last_overwritten:
            entry = await operation.read(entry.key)
        while self._holds(entry):
            if await self._write(operation, entry, seconds):
                return True
            entry = await operation.read(entry.key)  # the conflicting write may have been one of our own
        return False

    async def _write(self, operation: Operation, entry: Entry, seconds: float | None) -> bool:
        self._last_overwritten = entry.revision
        written = await operation.write(entry, None if seconds is None else self._lease(seconds))
        # The replies to concurrent renewals may arrive in either order.
        if written and written.revision > self._entry.revision:
            self._entry = written
        return written is not None

    def _holds(self, entry: Entry) -> bool:
        return entry.lease is not None and entry.lease.holder == self._holder

    def _lease(self, seconds: float) -> LeaseValue:
        return LeaseValue(
            name=self._claim.name,
            holder=self._holder,
            duration=seconds,
            renewed_at=self._now(),
            acquired_at=self._acquired_at,
            identity=self._claim.identity,
            token=self.token,
            metadata=self._claim.encoded_metadata,
        )

    def _now(self) -> datetime:
        # Waiters recognize a renewal by its new time, so the time must advance even if the wall clock is set back.
        return datetime.fromtimestamp(self._epoch + clock.now(), UTC)
