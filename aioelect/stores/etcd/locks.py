"""Locks that work like etcd's `concurrency.Mutex`.

Each holder or waiter creates a key that is attached to its own etcd lease. The owner of the oldest key holds the lock.
"""

import asyncio
from contextlib import AbstractContextManager
from typing import NamedTuple

from aioelect._core import timing
from aioelect._core.store import Claim, Granted, Held, Hint
from aioelect._util import clock
from aioelect.stores.etcd import wire
from aioelect.stores.etcd.changes import Turn
from aioelect.stores.etcd.keyspace import Keyspace, describe, description_of
from aioelect.stores.etcd.lease import Lease
from aioelect.stores.etcd.wire import Json


class _Place(NamedTuple):
    """A waiter's place in a queue: the revision that created its key, and the keys that it is waiting behind."""

    revision: int
    turn: Turn


class Locks:
    """Implements `Locking` for all locks and elections of a store."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._leases: dict[Claim, Lease] = {}
        self._places: dict[tuple[str, str], _Place] = {}  # by name and waiter

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        deadline, turn = clock.now() + timeout, self._keyspace.new_turn()
        lease = self._leases.get(claim)
        reply = await lease.keep_alive(self._enter(claim, lease, queue=queue), deadline) if lease else None
        if lease is None or reply is None:
            lease = self._leases[claim] = await Lease.grant(self._keyspace, claim.ttl, deadline)
            reply = await self._keyspace.transact(self._enter(claim, lease, queue=queue), deadline)

        [oldest], entries, base = wire.ranges(reply)
        self._places.pop((claim.name, claim.waiter), None)
        if oldest.lease == lease.id:
            return Granted(self._keyspace.token(oldest, base))
        if queue:
            key = lease.key(self._folder(claim.name))
            [revision] = (entry.created for entry in entries if entry.key == key)
            turn.wait_behind((entry.key for entry in entries if entry.created < revision), capacity=1)
            self._places[claim.name, claim.waiter] = _Place(revision, turn)
        else:
            self._leases.pop(claim, None)  # Do this first, so that no later attempt uses the revoked lease.
            await lease.revoke(deadline)
        # The next attempt renews the waiter's lease, so it must be made well within the ttl.
        return Held(claim.ttl * timing.RENEW_AT, description_of(oldest).identity)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        lease = self._leases.get(claim)
        return lease is not None and await lease.renew(self._folder(claim.name), clock.now() + timeout)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        self._places.pop((claim.name, claim.waiter), None)
        lease = self._leases.get(claim)
        if lease is None:
            return False
        # If this release fails, its retries still need the lease, so forget it only when it has certainly expired.
        forget = asyncio.get_running_loop().call_later(claim.ttl + timeout, self._leases.pop, claim, None)
        held = await lease.release([self._folder(claim.name)], keep, clock.now() + timeout)
        self._leases.pop(claim, None)
        forget.cancel()
        return held

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        def on_change(seconds: float) -> None:
            place = self._places.get((name, waiter)) if waiter else None
            if place is None or place.turn.may_have_come():
                hint(seconds)

        return self._keyspace.watch([self._folder(name)], on_change, waiting=bool(waiter))

    def _folder(self, name: str) -> str:
        return self._keyspace.path("locks", name)

    def _enter(self, claim: Claim, lease: Lease, *, queue: bool) -> list[Json]:
        """Return the transaction for one attempt to acquire the lock.

        It writes the caller's key if necessary, and then reads all keys of the lock, which form the queue.
        """
        folder = self._folder(claim.name)
        key, all_keys = lease.key(folder), wire.below(folder)
        hold = wire.put(key, describe(claim, holding=True), lease.id)
        promote = None
        if place := self._places.get((claim.name, claim.waiter)):
            # A waiter holds the lock as soon as its key is the oldest, without any write. This write only adds the time
            # of the acquisition to the key's value, and its conditions ensure that this happens only once.
            reached_front = wire.modified_at(key, place.revision), wire.none_older_than(all_keys, place.revision)
            promote = wire.when(reached_front, hold)
        join = wire.put(key, describe(claim, holding=False), lease.id)
        if_held = wire.when([wire.is_empty(wire.one(key))], join, otherwise=promote) if queue else promote
        return [
            wire.when([wire.is_empty(all_keys)], hold, otherwise=if_held),
            self._keyspace.create_base(),
            wire.get_oldest(all_keys),
            wire.get_in_order(all_keys),
            self._keyspace.get_base(),
        ]
