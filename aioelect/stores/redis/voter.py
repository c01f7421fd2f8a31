"""One server of a quorum. It knows nothing of the others."""

import os
import re
import secrets
from collections.abc import Awaitable
from contextlib import AbstractContextManager
from typing import NamedTuple, TypeVar

from redis.asyncio import Redis

from aioelect._core.store import Claim, Hint, Holder
from aioelect._util import clock
from aioelect._util.log import logger
from aioelect.errors import StoreError, StoreUnavailable
from aioelect.stores.redis.connections import Connections
from aioelect.stores.redis.errors import checked, unexpected
from aioelect.stores.redis.keys import Layout, lock_value
from aioelect.stores.redis.locks import Locks, milliseconds
from aioelect.stores.redis.pipeline import Command
from aioelect.stores.redis.script_registry import Script, ScriptRegistry

T = TypeVar("T")

_VOTE = Script("quorum_vote")
_CONFIRM = Script("quorum_confirm")
_RELEASE = Script("quorum_release")

_BALLOT_MS = 60_000  # the highest token outlives its lock by this much; after that, the clocks keep tokens rising
_PAUSE_MS = 300  # the head start of other processes after a release; enough even for one that polls
_WARN_EVERY = 60.0


class Yes(NamedTuple):
    """The lock is ours on this server, which proposes a token."""

    token: int


class No(NamedTuple):
    """Another claim is in the way. Unless it is `confirmed`, it may go without a message."""

    remaining: float
    identity: str | None
    confirmed: bool


class Voter:
    """The requests to one server. `lua/quorum_vote.lua` describes the keys."""

    def __init__(self, client: Redis, prefix: str, longest_ttl: float) -> None:
        options = client.connection_pool.connection_kwargs
        self.address: str = options.get("path") or f"{options.get('host')}:{options.get('port', 6379)}"
        self.run_id: bytes | None = None
        self._connections = Connections(client)
        self._scripts = ScriptRegistry(self._connections)
        self._layout = Layout(prefix, self._connections.db)
        self._locks = Locks(self._connections, self._scripts, self._layout, None)
        self._register = f"{prefix}:quorum"
        self._longest_ttl = milliseconds(longest_ttl)
        self._id = secrets.token_hex(8)
        self._quiet_until = 0.0

    async def vote(self, claim: Claim, round_: int, highest_token: int, *, waiting: bool, timeout: float) -> Yes | No:
        """Take the lock here if it is free."""
        keys = *self._keys(claim), self._register
        args = *_hold_args(claim, round_), highest_token, self._longest_ttl, self._process(), int(waiting)
        # Not EVALSHA: nobody waits for a slow server, so the release could overtake the second try after NOSCRIPT.
        command = "EVAL", _VOTE.source, len(keys), *keys, *args
        (reply,) = await self._connections.execute(keys[0], command, timeout=timeout)
        match reply:
            case [b"yes", int(token), bytes(run_id)]:
                self.run_id = run_id
                return Yes(token)
            case [b"no", int(pttl), bytes(identity), int(confirmed)]:
                return No(pttl / 1000, identity.decode(errors="replace") or None, bool(confirmed))
            case [b"abstain", int(left)]:
                message = f"it is new, restarted or emptied, so it votes in {left / 1000:.1f} s"
                raise StoreUnavailable(message, reason="abstains")
        raise unexpected(reply)

    async def confirm(self, claim: Claim, round_: int, token: int, *, timeout: float) -> bool:
        """Record the token of the majority. Return False if the lock isn't ours here."""
        return await self._run(_CONFIRM, claim, (*_hold_args(claim, round_), token, self._channel(claim)), timeout)

    async def renew(self, claim: Claim, round_: int, *, timeout: float) -> bool:
        """Restart the ttl. Return False if the lock isn't ours here."""
        return await self._run(_CONFIRM, claim, _hold_args(claim, round_), timeout)

    async def release(self, claim: Claim, round_: int, *, again: bool, keep: float, timeout: float) -> bool:
        """Undo this round and all before it."""
        pause = self._process(), 0 if again else _PAUSE_MS
        args = lock_value(claim), round_, milliseconds(keep), self._channel(claim), *pause
        return await self._run(_RELEASE, claim, args, timeout)

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        """Return who has a confirmed lock here."""
        holder = await self._locks.holder(name, timeout=timeout)
        return holder if holder and holder.token else None

    def watch(self, name: str, hint: Hint, waiter: str | None) -> AbstractContextManager[None]:
        """See `Store`."""
        return self._locks.watch(name, 0, hint, waiter)

    async def commission(self, *, timeout: float) -> None:
        """Record that this server has never forgotten a lock."""
        (info,) = await self._connections.execute(self._register, ("INFO", "server"), timeout=timeout)
        if not (isinstance(info, bytes) and (run_id := re.search(rb"run_id:(\w+)", info))):
            raise unexpected(info)
        command = "HSET", self._register, "run", run_id[1], "since", 0, "longest", self._longest_ttl
        checked(*await self._connections.execute(self._register, command, timeout=timeout))

    async def answer(self, request: Awaitable[T]) -> T | StoreError:
        """Return an error instead of raising it. Log it too, or nobody would notice until the next server fails."""
        try:
            return await request
        except StoreError as error:
            if clock.now() >= self._quiet_until:
                self._quiet_until = clock.now() + _WARN_EVERY
                logger.warning("The quorum has to do without %s: %s", self.address, error)
            return error

    async def aclose(self) -> None:
        """Close the connections of the running event loop."""
        await self._connections.aclose()

    async def _run(self, script: Script, claim: Claim, args: Command, timeout: float) -> bool:
        reply = await self._scripts.run(script, self._keys(claim), args, timeout=timeout)
        if reply not in (0, 1):
            raise unexpected(reply)
        return reply == 1

    def _keys(self, claim: Claim) -> tuple[str, ...]:
        keys = self._layout.keys(claim.name)
        return keys.lock, keys.fence, f"{keys.lock}:ballot", f"{keys.lock}:pause"

    def _channel(self, claim: Claim) -> str:
        return self._layout.channel(self._layout.keys(claim.name).lock)

    def _process(self) -> str:
        return f"{self._id}:{os.getpid()}"


def _hold_args(claim: Claim, round_: int) -> Command:
    ttl = milliseconds(claim.ttl)
    return lock_value(claim), round_, ttl, ttl + _BALLOT_MS
