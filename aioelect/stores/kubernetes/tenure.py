"""The writes of one claim to its Lease."""

import time
from collections.abc import Callable
from datetime import UTC, datetime

from aioelect._core.store import Claim
from aioelect._util import clock
from aioelect.stores.kubernetes.api import Api
from aioelect.stores.kubernetes.lease import Lease, holder_identity


class Tenure:
    """Remembers the last version of the Lease that a claim may overwrite, so that most changes take one request.

    That is a version that the claim holds, or a free or expired one that it has tried to take.
    """

    def __init__(self, api: Api, claim: Claim, lease: Lease) -> None:
        self.token = 0
        self._api = api
        self._claim = claim
        self._lease = lease
        self._epoch = time.time() - clock.now()

    async def take(self) -> bool:
        """Become the holder. Return False if another write came first."""
        if self._holds(self._lease):  # the reply to an earlier try was lost
            self.token = self._lease.token
            return await self.extend(self._claim.ttl)
        if taken := await self._api.write(self._lease.taken(self._claim, self._now())):
            self._lease, self.token = taken, taken.token
        return taken is not None

    async def extend(self, seconds: float) -> bool:
        """Keep the Lease for this long. Return False if the claim doesn't hold it."""
        return await self._change(lambda lease: lease.renewed(seconds, self.token, self._now()))

    async def free(self) -> bool:
        """Give the Lease up. Return False if the claim didn't hold it."""
        # If `take` got no answer, its write may still be under way. It will fail once there is a newer version.
        if not self._holds(self._lease) and await self._api.write(self._lease.freed(self._now())):
            return False
        return await self._change(lambda lease: lease.freed(self._now()))

    async def _change(self, change: Callable[[Lease], Lease]) -> bool:
        lease = self._lease if self._holds(self._lease) else await self._api.read(self._lease.name)
        while self._holds(lease):
            if written := await self._api.write(change(lease)):
                self._lease = written
                return True
            lease = await self._api.read(lease.name)  # the conflict may be with a write of our own
        return False

    def _holds(self, lease: Lease) -> bool:
        return lease.holder == holder_identity(self._claim)

    def _now(self) -> datetime:
        # Others know a renewal by its new time, so this must advance even if the wall clock is set back.
        now = datetime.fromtimestamp(self._epoch + clock.now(), UTC)
        return now.replace(microsecond=now.microsecond or 1)  # lightkube would omit the decimals, which are required
