"""Locks as in etcd's `concurrency.Mutex`: each claim puts a key on a lease, and the oldest key holds the name."""

import asyncio
from contextlib import AbstractContextManager
from itertools import takewhile

from aioelect._core import timing
from aioelect._core.store import Claim, Granted, Held, Hint
from aioelect._util import clock
from aioelect.stores.etcd import wire
from aioelect.stores.etcd.changes import Turn
from aioelect.stores.etcd.keyspace import Keyspace, describe, identity_and_metadata
from aioelect.stores.etcd.lease import Lease
from aioelect.stores.etcd.wire import Json


class Locks:
    """Implements `Locking` for all locks and elections of a store."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._leases: dict[Claim, Lease] = {}
        self._turns: dict[tuple[str, str], Turn] = {}  # by name and waiter

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        deadline, turn = clock.now() + timeout, self._keyspace.new_turn()
        lease = self._leases.get(claim)
        reply = await lease.keep_alive(self._enter(claim, lease, queue=queue), deadline) if lease else None
        if lease is None or reply is None:
            lease = self._leases[claim] = await Lease.grant(self._keyspace, claim.ttl, deadline)
            reply = await self._keyspace.transact(self._enter(claim, lease, queue=queue), deadline)

        [oldest], everybody, base = wire.ranges(reply)
        self._turns.pop((claim.name, claim.waiter), None)
        if oldest.lease == lease.id:
            return Granted(self._keyspace.token(oldest, base))
        if queue:
            ahead = takewhile(lambda entry: entry.lease != lease.id, everybody)
            turn.wait_behind((entry.key for entry in ahead), capacity=1)
            self._turns[claim.name, claim.waiter] = turn
        else:
            self._leases.pop(claim, None)  # first, so that no later attempt uses a lease that is being revoked
            await lease.revoke(deadline)
        # Asking again renews the waiter's lease.
        return Held(claim.ttl * timing.RENEW_AT, identity_and_metadata(oldest)[0])

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        lease = self._leases.get(claim)
        return lease is not None and await lease.renew(self._folder(claim.name), clock.now() + timeout)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        self._turns.pop((claim.name, claim.waiter), None)
        lease = self._leases.get(claim)
        if lease is None:
            return False
        # If this attempt fails, the next ones still need the lease.
        forget = asyncio.get_running_loop().call_later(claim.ttl + timeout, self._leases.pop, claim, None)
        held = await lease.release([self._folder(claim.name)], keep, clock.now() + timeout)
        self._leases.pop(claim, None)
        forget.cancel()
        return held

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        def on_change(seconds: float) -> None:
            turn = self._turns.get((name, waiter)) if waiter else None
            if turn is None or turn.may_have_come():
                hint(seconds)

        return self._keyspace.watch([self._folder(name)], on_change, waiting=bool(waiter))

    def _folder(self, name: str) -> str:
        return self._keyspace.path("locks", name)

    def _enter(self, claim: Claim, lease: Lease, *, queue: bool) -> list[Json]:
        """Return the transaction that joins the queue, or without `queue` takes only a free lock, and reads it."""
        folder = self._folder(claim.name)
        key, everybody = lease.key(folder), wire.below(folder)
        vacant = wire.is_empty(wire.one(key) if queue else everybody)
        return [
            wire.when([vacant], wire.put(key, describe(claim), lease.id)),
            self._keyspace.create_base(),
            wire.get_oldest(everybody),
            wire.get_in_order(everybody),
            self._keyspace.get_base(),
        ]
