"""The requests for a lock of any kind: their deadlines, their tokens and their replies.

A lock that nobody was waiting for at its grant is released with the server's compare-and-delete command. All other
releases run release.lua, which also reserves the lock for the next waiter.

After a network outage, TCP may deliver an abandoned acquisition later than its release. An acquisition therefore
carries the time at which it times out, on the server's clock, and the server ignores it after that. If the caller is
still waiting, it repeats the request without a deadline, so a wrong estimate of that clock costs only a round trip.

While a cluster migrates a hash slot, scripts with several keys fail with TRYAGAIN. An acquisition then has to wait for
the end of the migration. Renewals, releases and `holder()` fall back to the keys that record the holders.
"""

import dataclasses
from contextlib import AbstractContextManager

from redis.asyncio import Redis, RedisCluster

from aioelect._core.protocols import Claim, Granted, Held, Hint, Holder
from aioelect._util import clock
from aioelect.stores._redis.client.connections import Connections
from aioelect.stores._redis.client.subscription import POLL_INTERVAL
from aioelect.stores._redis.client.transport import Command
from aioelect.stores._redis.data_loss import Sighting
from aioelect.stores._redis.errors import checked, failed, unexpected
from aioelect.stores._redis.keys import FENCE_MS, Keys, Layout, acquired_at, lock_value, milliseconds, parse_holder
from aioelect.stores._redis.replicas import Replicas
from aioelect.stores._redis.script_registry import DELETE, ScriptRegistry
from aioelect.stores._redis.targets import Target

_SHORTEST_RESERVATION = 0.1
_MAX_UNCONTENDED = 1000
_NO_DEADLINE = ""
_TOO_LATE = [3]  # the reply of deadline.lua


class LockRequests:
    """Sends the requests of `Store` for a `Target`. Each method lists the arguments in the order of its scripts.

    Attributes:
        connections, layout, scripts: the means for any other requests to the same servers.
    """

    def __init__(self, client: Redis | RedisCluster, prefix: str, replicas: Replicas | None = None) -> None:
        self.connections = Connections(client)
        self.layout = Layout(prefix, self.connections.db)
        self.scripts = ScriptRegistry(self.connections)
        self._replicas = replicas
        self._is_cluster = isinstance(client, RedisCluster)
        self._highest_token = 0
        self._round_trip = 0.0
        self._clock_offset = clock.wall() - clock.now()  # an estimate of the server's clock, minus `clock.now()`
        self._uncontended: set[Claim] = set()  # the locks that nobody was waiting for at their grant
        self._sightings: dict[str, Sighting] = {}  # by the owner of each follower's claim

    async def acquire(self, target: Target, claim: Claim, queue: bool, timeout: float) -> Granted | Held:
        keys = target.keys
        ttl = milliseconds(claim.ttl)
        args = *self._queue_args(claim, keys), ttl, _fence_ttl(claim), self._highest_token, int(queue)
        deadline = int((clock.now() + self._clock_offset + timeout) * 1e6)
        sighting = self._sightings.get(claim.owner)
        seen = sighting.script_args() if sighting else ()
        election = int(claim.announce), *seen
        self._uncontended.discard(claim)  # this attempt may join the queue, which only release.lua leaves
        reply, elapsed = await self._run_acquire(target, (*args, deadline, *election), timeout)
        if reply == _TOO_LATE:  # the timeout starts again, because a blocked event loop may have used it up
            reply, elapsed = await self._run_acquire(target, (*args, _NO_DEADLINE, *election), timeout)
        self._round_trip = elapsed
        match reply:
            case [1, int(token), int(permit), int(uncontended)]:
                self._highest_token = highest_token(self._highest_token, token)
                self._sightings.pop(claim.owner, None)
                if uncontended and not claim.announce:
                    self._note_uncontended(claim)
                if self._replicas:
                    await self._replicas.confirm(keys.lock, _renewal(target, claim), timeout=timeout - elapsed)
                return Granted(token, permit)
            case [0, int(pttl), bytes(description), bytes(counter), int(expiry)]:
                holder = parse_holder(description, counter, pttl)
                if claim.announce and holder.token:
                    self._sightings[claim.owner] = Sighting(holder.token, expiry, max(claim.ttl, pttl / 1000))
                if (holder.token or 0) > self._highest_token:
                    self.connections.expect_message(self.layout.channel(keys.lock))
                self._highest_token = highest_token(self._highest_token, holder.token)
                return Held(pttl / 1000, holder.identity)
            case [2] if sighting:
                return sighting.stand_back(claim)
        raise unexpected(reply, keys.lock)

    async def renew(self, target: Target, claim: Claim, timeout: float) -> bool:
        keys = target.keys
        script = target.scripts.renew
        deadline = clock.now() + timeout
        args = _renewal_args(target, claim)
        reply = await self.scripts.run(script, (*target.first_keys, keys.fence), args, timeout=timeout)
        if failed(reply, "tryagain"):
            reply = await self.scripts.run(script, target.first_keys, args, timeout=deadline - clock.now())
            if reply == 1:
                extend = "PEXPIRE", keys.fence, _fence_ttl(claim)
                await self.connections.execute(keys.fence, extend, timeout=deadline - clock.now())
        return not failed(reply, "wrongtype") and checked(reply, keys.lock) == 1

    async def release(self, target: Target, claim: Claim, keep_place: bool, hold_for: float, timeout: float) -> bool:
        keys = target.keys
        deadline = clock.now() + timeout
        self._sightings.pop(claim.owner, None)
        uncontended = claim in self._uncontended
        self._uncontended.discard(claim)
        if uncontended and not keep_place and not hold_for:
            reply = await self._release_uncontended(claim, keys, timeout)
        else:
            script = target.scripts.release
            options = int(keep_place), milliseconds(hold_for), int(claim.announce)
            args = *target.first_args, *self._queue_args(claim, keys), *options
            declared = *target.first_keys, keys.queue, keys.waiters
            reply = await self.scripts.run(script, declared, args, timeout=timeout)
            if failed(reply, "tryagain"):
                reply = await self.scripts.run(script, target.first_keys, args, timeout=deadline - clock.now())
        return not failed(reply, "wrongtype") and checked(reply, keys.lock) == 1

    async def holder(self, target: Target, timeout: float) -> Holder | None:
        keys = target.keys
        script = target.scripts.holder
        deadline = clock.now() + timeout
        reply = await self.scripts.run(script, (keys.lock, keys.fence), target.first_args, timeout=timeout)
        if failed(reply, "tryagain"):
            reply = await self.scripts.run(script, (keys.lock,), target.first_args, timeout=deadline - clock.now())
            match reply:
                case [*rest, b""]:  # the token is in the key that we had to omit
                    get = "GET", keys.fence
                    reply = rest + await self.connections.execute(keys.fence, get, timeout=deadline - clock.now())
        match reply:
            case None:
                return None
            case [int(pttl), int(server_time), bytes(description), bytes() | None as counter]:
                holder = parse_holder(description, counter, pttl)
                self._highest_token = highest_token(self._highest_token, holder.token)
                return dataclasses.replace(holder, since=acquired_at(holder.token, server_time))
        raise unexpected(reply, keys.lock)

    async def force_release(self, target: Target, token: int, timeout: float) -> bool:
        keys = target.keys
        args = *target.first_args, token, self.layout.channel(keys.lock)
        reply = await self.scripts.run(target.scripts.force_release, (keys.lock, keys.fence), args, timeout=timeout)
        return checked(reply, keys.lock) == 1

    def watch(self, target: Target, hint: Hint, waiter: str | None) -> AbstractContextManager[None]:
        return self.connections.watch(self.layout.channel(target.keys.lock), hint, waiter)

    async def aclose(self) -> None:
        await self.connections.aclose()
        if self._replicas:
            await self._replicas.aclose()

    async def _run_acquire(self, target: Target, args: Command, timeout: float) -> tuple[object, float]:
        """Run acquire.lua, and note the server's time. Return the rest of the reply, and the request's duration."""
        keys = target.keys
        declared = *target.first_keys, keys.queue, keys.waiters, keys.fence
        sent_at = clock.now()
        reply = await self.scripts.run(target.scripts.acquire, declared, (*target.first_args, *args), timeout=timeout)
        now = clock.now()
        match reply:
            case [*rest, int(microseconds)]:
                # The reply's travel time makes this too low, so a deadline is early rather than late.
                self._clock_offset = microseconds / 1e6 - now
                reply = rest
        return reply, now - sent_at

    async def _release_uncontended(self, claim: Claim, keys: Keys, timeout: float) -> object:
        """Delete a lock that nobody was waiting for at its grant, and return the server's reply.

        Any waiters that have arrived since then all ask again, and acquire.lua serves them in order.
        """
        value = lock_value(claim)
        channel = self.layout.channel(keys.lock)
        if not self._is_cluster:
            return await self.scripts.delete(keys.lock, value, channel, timeout=timeout)
        # A cluster sends each message to all its nodes, so the script publishes one only if there are waiters.
        deadline = clock.now() + timeout
        reply = await self.scripts.run(DELETE, (keys.lock, keys.queue), (value, channel), timeout=timeout)
        if failed(reply, "tryagain"):
            reply = await self.scripts.run(DELETE, (keys.lock,), (value, channel), timeout=deadline - clock.now())
        return reply

    def _queue_args(self, claim: Claim, keys: Keys) -> Command:
        """Return the arguments for queue.lua: the lock's value, the waiter's id, a duration in ms, and the channel.

        A released lock is reserved for the first waiter in the queue. The duration is how long the lock stays reserved
        when that waiter is this process.
        """
        # A reservation must last until this process has been notified and its next attempt has reached the server.
        channel = self.layout.channel(keys.lock)
        reservation = max(2 * self._round_trip, _SHORTEST_RESERVATION)
        if not self.connections.is_subscribed(channel):
            reservation += POLL_INTERVAL
        # If this process crashes, the lock stays unused for the whole reservation, so its length is limited. A waiter
        # with a round trip of more than half a ttl couldn't renew the lock anyway.
        longest = max(claim.ttl / 2, 2.0)
        return lock_value(claim), claim.waiter, milliseconds(min(reservation, longest)), channel

    def _note_uncontended(self, claim: Claim) -> None:
        # Locks that are left to expire would accumulate here. Forgetting one is harmless, as release.lua always works.
        if len(self._uncontended) >= _MAX_UNCONTENDED:
            self._uncontended.clear()
        self._uncontended.add(claim)


def highest_token(highest: int, token: int | None) -> int:
    """Return the highest token that a client has seen, after it has also seen `token`.

    Every acquisition asks for a token above the result. A token that is close to overflowing is ignored, because it
    would otherwise push the tokens of all other locks just as high.
    """
    return token if token and highest < token < 2**52 else highest


def _renewal(target: Target, claim: Claim) -> Command:
    """Return a command that renews a lock which has just been granted."""
    keys = target.first_keys
    return "EVAL", target.scripts.renew.source, len(keys), *keys, *_renewal_args(target, claim)


def _renewal_args(target: Target, claim: Claim) -> Command:
    return *target.first_args, lock_value(claim), milliseconds(claim.ttl), _fence_ttl(claim)


def _fence_ttl(claim: Claim) -> int:
    """Return the lifetime of the token counter in milliseconds."""
    # A follower can detect a loss only until the expiry that it has last seen, which may have been a ttl ago.
    return milliseconds(claim.ttl) * (2 if claim.announce else 1) + FENCE_MS
