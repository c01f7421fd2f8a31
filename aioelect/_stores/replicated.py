"""Locks that only count once replicas have confirmed them, or once they are on disk.

When a master fails, the writes that no replica has received are lost. Waiting for replicas makes that rarer, but not
impossible: a failover may promote a replica that has not received the lock.
"""

from __future__ import annotations

import asyncio
import copy
from time import monotonic
from typing import TYPE_CHECKING

from aioelect._claim.names import check_prefix
from aioelect._errors import ConfigurationError, StoreError, StoreRejected
from aioelect._stores.failure import Failure, errors_about
from aioelect._stores.redis import wire
from aioelect._stores.redis.errors import ErrorReply, failure_of
from aioelect._stores.redis.runtime import open_here, runtime_of
from aioelect._stores.redis.scripts import ScriptOverride
from aioelect._stores.redis.store import RedisStore
from aioelect.store import Claim, Contended, Granted, Renewed

from .opening import origin_of

if TYPE_CHECKING:
    from redis.asyncio import Redis, RedisCluster

_LAG = 0.12  # seconds; a server may notice up to 0.1 s late that the timeout of WAIT is over


class ReplicatedStore(RedisStore):
    """Keep locks on one Redis or Valkey, and get them only once replicas, or the disk, have them.

    Pass it where you would pass a client. A lock is yours when enough replicas have confirmed it in time (WAIT; with
    `fsync` WAITAOF). If they don't, it is given back. Renewals and releases don't wait for replicas. A failover loses
    locks less often, but it still can: a replica that has not heard of the lock may be promoted.

    It connects when it is first used. Its connections are closed by `await aioelect.aclose(store)`.

    Args:
        redis: a `redis.asyncio.Redis` (also from `Sentinel.master_for`) or a `redis.asyncio.RedisCluster`.
        min_replicas: how many replicas have to confirm a lock.
        fsync: the lock has to be on the server's disk as well, and on those of the replicas that confirm it. All of
            them need `appendonly yes`; with `appendfsync everysec` that takes up to a second, so a ttl below 10 s is
            too short. Redis 7.2 and newer, Valkey.
        prefix: of the keys on the server.

    Raises:
        ConfigurationError: an argument is refused.

    If a lock is not confirmed, you get `StoreRejected` with the `reason` "noreplicas", once there is no time left for
    another try.

    Examples:
        >>> async with Lease(ReplicatedStore(redis, min_replicas=1), "report") as term:  # doctest: +SKIP
        ...     await write(term.token)
    """

    def __init__(
        self, redis: Redis | RedisCluster, *, min_replicas: int = 1, fsync: bool = False, prefix: str = "aioelect"
    ) -> None:
        if isinstance(min_replicas, bool) or not isinstance(min_replicas, int):
            raise ConfigurationError(f"min_replicas={min_replicas!r}; expected an int", reason="min_replicas")
        if min_replicas < (0 if fsync else 1):
            raise ConfigurationError(
                f"min_replicas={min_replicas!r}: at least 1, or 0 with fsync=True; for neither, pass the client",
                reason="min_replicas",
            )
        super().__init__(*origin_of(redis), check_prefix(prefix))
        # The same servers over separate connections, since WAIT blocks all later commands on its connection.
        self._apart = copy.copy(self.origin)
        self._apart.key = "apart", self.origin.key
        self._replicas = min_replicas
        self._fsync = fsync

    def __repr__(self) -> str:
        return f"<ReplicatedStore {self.key} min_replicas={self._replicas} fsync={self._fsync}>"

    async def acquire(
        self, claim: Claim, *, limit: float, override: ScriptOverride | None = None
    ) -> Granted | Contended:
        """Claim the name if it is free, and wait until that is confirmed."""
        deadline = monotonic() + limit
        answer = await super().acquire(claim, limit=limit, override=override)
        if isinstance(answer, Granted):
            try:
                with errors_about(claim.name, claim.owner):
                    await self._confirm(claim, deadline)
            except StoreRejected as refusal:
                refusal.claimed = True
                raise
        return answer

    async def aclose(self) -> None:
        """Close what is open in the running loop, for all stores with the same settings."""
        await asyncio.gather(super().aclose(), open_here.close(self._apart.key))

    async def _confirm(self, claim: Claim, deadline: float) -> None:
        """Renew the claim, and wait until replicas or the disk have it.

        WAIT and WAITAOF only cover what their own connection has written. So the claim is renewed over that one first.
        """
        key = self.keys_of(claim.name).claim

        # With its text: if the server did not know the script, WAIT would use up the time for nothing.
        prolong = wire.eval_command(wire.RENEW, (key,), wire.renew_args(claim))
        left, wanted = deadline - monotonic(), b"%d" % self._replicas
        patience = wire.milliseconds(max(left / 2, left - _LAG))  # never 0, which would mean forever
        wait = (b"WAITAOF", b"1", wanted, patience) if self._fsync else (b"WAIT", wanted, patience)
        try:
            kept, confirmed = await runtime_of(self._apart).route.exchange(key, wire.packed(prolong, wait), deadline)
            for answer in (kept, confirmed):
                if isinstance(answer, ErrorReply):
                    raise failure_of(answer).error()
            if not isinstance(wire.renewed(kept), Renewed):
                raise Failure("lost", "the claim was gone before it was confirmed").error()
        except StoreError as error:
            if error.reason != "timeout":
                raise
            confirmed = None
        said = "no answer"
        match confirmed if isinstance(confirmed, list) else [1, confirmed]:
            case [int(local), int(replicas), *_] if local >= 1 and replicas >= self._replicas:
                return
            case [int(local), int(replicas), *_]:
                where = f" on disk, and the server itself has {'' if local else 'not'}" if self._fsync else ""
                said = f"{replicas} replicas have it{where}"
        refusal = StoreRejected(
            f"the lock was not confirmed in time, so it was given back: {said}; wanted: {self._replicas}; bring "
            "replicas back, or ask for fewer",
            reason="noreplicas",
        )
        refusal.passing = True
        raise refusal
