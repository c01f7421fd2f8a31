"""The requests for locks and permits: the arguments and replies of the scripts."""

import math
from contextlib import AbstractContextManager

from aioelect._core.permits import permit_name
from aioelect._core.store import Claim, Granted, Held, Hint, Holder
from aioelect._util import clock
from aioelect.stores.redis.connections import Connections
from aioelect.stores.redis.errors import checked, failed, unexpected
from aioelect.stores.redis.keys import Keys, Layout, lock_value, parse_holder
from aioelect.stores.redis.pipeline import Command
from aioelect.stores.redis.replicas import Replicas
from aioelect.stores.redis.script_registry import ACQUIRE, HOLDER, RELEASE, RENEW, ScriptRegistry
from aioelect.stores.redis.subscription import POLL_INTERVAL

FENCE_MS = 60_000  # a token counter outlives its lock by this much; after that, the server's clock keeps tokens rising
_SHORTEST_RESERVATION, _LONGEST_RESERVATION = 0.1, 2.0


class Locks:
    """The methods of `Store`, with `permits` for a semaphore and 0 for a lock.

    While a cluster moves a slot, it answers TRYAGAIN to scripts with several keys. An acquisition then has to wait. The
    other requests make do with one key at a time.
    """

    def __init__(
        self, connections: Connections, scripts: ScriptRegistry, layout: Layout, replicas: Replicas | None
    ) -> None:
        self._connections = connections
        self._scripts = scripts
        self._layout = layout
        self._replicas = replicas
        self._highest_token = 0
        self._round_trip = 0.0

    async def acquire(self, claim: Claim, permits: int, *, queue: bool, timeout: float) -> Granted | Held:
        """See `Store`."""
        keys, ttl, sent_at = self._keys(claim.name, permits), milliseconds(claim.ttl), clock.now()
        args = ttl, ttl + FENCE_MS, self._highest_token, int(queue), int(claim.metadata is not None)
        reply = await self._scripts.run(ACQUIRE, keys, self._queue_args(claim, keys, permits) + args, timeout=timeout)
        self._round_trip = elapsed = clock.now() - sent_at
        match reply:
            case [1, int(token), int(permit)]:
                self._note_token(token)
                if self._replicas:
                    key = f"{keys.lock}{permit}" if permits else keys.lock
                    await self._replicas.confirm(key, lock_value(claim), ttl, timeout=timeout - elapsed)
                return Granted(token, permit)
            case [0, int(pttl), bytes(description), bytes(counter)]:
                holder = parse_holder(description, counter, pttl)
                if (holder.token or 0) > self._highest_token:
                    self._connections.expect_message(self._layout.channel(keys.lock))
                self._note_token(holder.token)
                return Held(pttl / 1000, holder.identity)
        raise unexpected(reply)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        """See `Store`."""
        keys, ttl, deadline = self._layout.keys(claim.name), milliseconds(claim.ttl), clock.now() + timeout
        args = lock_value(claim), ttl, ttl + FENCE_MS
        reply = await self._scripts.run(RENEW, (keys.lock, keys.fence), args, timeout=timeout)
        if failed(reply, "tryagain"):
            reply = await self._scripts.run(RENEW, (keys.lock,), args, timeout=deadline - clock.now())
            if reply == 1:
                extend = "PEXPIRE", keys.fence, ttl + FENCE_MS
                await self._connections.execute(keys.fence, extend, timeout=deadline - clock.now())
        return not failed(reply, "wrongtype") and checked(reply) == 1

    async def release(
        self, claim: Claim, permits: int, *, again: bool, keep: float, timeout: float, permit: int = 0
    ) -> bool:
        """See `Store`."""
        keys, deadline = self._keys(claim.name, permits), clock.now() + timeout
        how = int(again), milliseconds(keep)
        args = self._queue_args(claim, keys, permits) + how
        if keep or permits:
            reply = await self._scripts.run(RELEASE, keys, args, timeout=timeout)
        else:
            reply = await self._scripts.release(RELEASE, keys, args, value=lock_value(claim), timeout=timeout)
        if failed(reply, "tryagain"):
            key, args = f"{keys.lock}{permit}" if permits else keys.lock, self._queue_args(claim, keys, 0) + how
            reply = await self._scripts.run(RELEASE, (key,), args, timeout=deadline - clock.now())
        return not failed(reply, "wrongtype") and checked(reply) == 1

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        """See `Store`."""
        keys, deadline = self._layout.keys(name), clock.now() + timeout
        reply = await self._scripts.run(HOLDER, (keys.lock, keys.fence), (), timeout=timeout)
        if failed(reply, "tryagain"):
            reply = await self._scripts.run(HOLDER, (keys.lock,), (), timeout=deadline - clock.now())
            if isinstance(reply, list):
                get = "GET", keys.fence
                reply[2:] = await self._connections.execute(keys.fence, get, timeout=deadline - clock.now())
        match reply:
            case None:
                return None
            case [int(pttl), bytes(description), bytes() | None as counter]:
                holder = parse_holder(description, counter, pttl)
                self._note_token(holder.token)
                return holder
        raise unexpected(reply)

    def watch(self, name: str, permits: int, hint: Hint, waiter: str | None) -> AbstractContextManager[None]:
        """See `Store`."""
        return self._connections.watch(self._layout.channel(self._keys(name, permits).lock), hint, waiter)

    def _keys(self, name: str, permits: int) -> Keys:
        return self._layout.semaphore(name) if permits else self._layout.keys(name)

    def _queue_args(self, claim: Claim, keys: Keys, permits: int) -> Command:
        """Return the arguments of queue.lua. A reservation has to last until we have heard of it and answered."""
        channel = self._layout.channel(keys.lock)
        reservation = max(2 * self._round_trip, _SHORTEST_RESERVATION)
        if not self._connections.is_subscribed(channel):
            reservation += POLL_INTERVAL
        return lock_value(claim), claim.waiter, milliseconds(min(reservation, _LONGEST_RESERVATION)), channel, permits

    def _note_token(self, token: int | None) -> None:
        if token and self._highest_token < token < 2**52:  # a counter close to its limit must not ruin other names
            self._highest_token = token


class AnyPermit:
    """The requests of one claim on a semaphore."""

    def __init__(self, locks: Locks, permits: int) -> None:
        self._locks = locks
        self._permits = permits
        self._permit = 0

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        """See `Store`."""
        answer = await self._locks.acquire(claim, self._permits, queue=queue, timeout=timeout)
        if isinstance(answer, Granted):
            self._permit = answer.permit
        return answer

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        """See `Store`."""
        return await self._locks.renew(claim._replace(name=permit_name(claim.name, self._permit)), timeout=timeout)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        """See `Store`."""
        return await self._locks.release(
            claim, self._permits, permit=self._permit, again=again, keep=keep, timeout=timeout
        )

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        """See `Store`."""
        return self._locks.watch(name, self._permits, hint, waiter)


def milliseconds(seconds: float) -> int:
    """Round up, so that a key never expires before we expect it to."""
    return math.ceil(seconds * 1000)
