"""The conditional writes with which one claim acquires, renews and releases its lock."""

import hashlib
import time
from datetime import UTC, datetime

from aioelect._core.store import Claim
from aioelect._util import clock
from aioelect.stores._cas.driver import Entry, Lease
from aioelect.stores._cas.sessions import Session


def holder_of(claim: Claim) -> str:
    """Return the holder string for a claim's lease. It is unique to the claim, and doesn't reveal the owner value."""
    return f"{claim.identity}_{hashlib.sha256(claim.owner.encode()).hexdigest()[:24]}"


class Tenure:
    """Remembers the last version that a claim may overwrite, so that most renewals and releases need one request.

    This is either a version that the claim holds, or a free or expired version that the claim has tried to acquire.
    """

    def __init__(self, claim: Claim, entry: Entry) -> None:
        self.token: int | None = None
        self._claim = claim
        self._holder = holder_of(claim)
        self._entry = entry
        self._last_overwritten: int | None = None  # the revision that the latest write tried to replace
        self._epoch = time.time() - clock.now()
        self._acquired_at: datetime | None = self._now()

    async def acquire(self, session: Session) -> bool:
        """Acquire the lock. Return False if another write came first."""
        lease = self._entry.lease
        if lease and lease.holder == self._holder:  # the reply to an earlier attempt was lost
            self.token, self._acquired_at = lease.token, lease.acquired_at
            return await self.extend(session, self._claim.ttl)
        if not await self._write(session, self._entry, self._claim.ttl):
            return False
        self.token = self._entry.revision
        return True

    async def extend(self, session: Session, seconds: float) -> bool:
        """Extend the lease to `seconds` from now. Return False if the claim doesn't hold it."""
        return await self._write_if_held(session, seconds)

    async def release(self, session: Session) -> bool:
        """Release the lock. Return False if the claim didn't hold it."""
        # If `acquire` got no reply, its write may still be in flight. Writing a newer version makes that write fail.
        if not self._holds(self._entry) and await self._write(session, self._entry, None):
            return False
        return await self._write_if_held(session, None)

    async def _write_if_held(self, session: Session, seconds: float | None) -> bool:
        entry = self._entry
        # A write whose reply we haven't received, such as a concurrent renewal, may have replaced our version. A read
        # detects this more cheaply than a failed write, because writes are what is slow on an overloaded server.
        if entry.revision == self._last_overwritten:
            entry = await session.read(entry.key)
        while self._holds(entry):
            if await self._write(session, entry, seconds):
                return True
            entry = await session.read(entry.key)  # the conflict may be with another write of this claim
        return False

    async def _write(self, session: Session, entry: Entry, seconds: float | None) -> bool:
        self._last_overwritten = entry.revision
        written = await session.write(entry, None if seconds is None else self._lease(seconds))
        # The replies to concurrent renewals may arrive in either order.
        if written and written.revision > self._entry.revision:
            self._entry = written
        return written is not None

    def _holds(self, entry: Entry) -> bool:
        return entry.lease is not None and entry.lease.holder == self._holder

    def _lease(self, seconds: float) -> Lease:
        return Lease(
            name=self._claim.name,
            holder=self._holder,
            duration=seconds,
            renewed_at=self._now(),
            acquired_at=self._acquired_at,
            identity=self._claim.identity,
            token=self.token,
            metadata=self._claim.metadata,
        )

    def _now(self) -> datetime:
        # Waiters recognize a renewal by its new time, so the time must advance even if the wall clock is set back.
        return datetime.fromtimestamp(self._epoch + clock.now(), UTC)
