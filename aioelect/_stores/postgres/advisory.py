"""The store on PostgreSQL's advisory locks. Each claim has a session of its own, and ends with it."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from aioelect._claim.loop import spawn_silent
from aioelect._errors import ConfigurationError
from aioelect._stores.failure import timed_out
from aioelect._stores.redis.wire import acquired_notice, released_notice
from aioelect.store import Capabilities, Claim, Contended, Granted, Holder, Refused, Released, Renewed

from . import wire
from .connections import statement
from .errors import refusal_of
from .runtime import PostgresBase
from .source import Pool

if TYPE_CHECKING:
    from asyncpg import Connection

_SEQUENCE = re.compile(r"[^\W\d][\w$.]{0,127}")

# The holder's identity is the application_name of its session, if our user may see it.
_HOLDER = """
    SELECT (
        SELECT coalesce(a.application_name, '') FROM pg_locks AS l LEFT JOIN pg_stat_activity AS a USING (pid)
        WHERE l.locktype = 'advisory' AND l.mode = 'ExclusiveLock' AND l.granted AND l.objsubid = 1
          AND (l.classid::bigint << 32) | l.objid::bigint = $1 LIMIT 1
    ) AS identity
"""

# The token is drawn once the lock is ours. As in schema.sql, a notice is sent only if somebody listens. If the holder's
# machine vanishes, the server ends its session after 1.5 ttl, when the work has stopped.
_ACQUIRE = """
    WITH tried AS MATERIALIZED (SELECT pg_try_advisory_lock($1) AS won),
    minted AS MATERIALIZED (
        SELECT won, CASE WHEN won THEN coalesce(nextval($2::text::regclass), 0) END AS token FROM tried
    )
    SELECT token,
        CASE WHEN won THEN set_config('application_name', $3, false) END AS named,
        CASE WHEN won THEN set_config('tcp_keepalives_idle', ceil($4::float8)::text, false) END AS idle,
        CASE WHEN won THEN set_config('tcp_keepalives_interval', ceil($4::float8 / 4)::text, false) END AS often,
        CASE WHEN won THEN set_config('tcp_user_timeout', ceil($4::float8 * 1500)::text, false) END AS given_up,
        CASE WHEN won THEN CASE WHEN NOT pg_try_advisory_xact_lock(hashtextextended($5, 0))
            THEN pg_notify($5, '1 acquired ' || token || $6::text) END END AS told
    FROM minted
"""
_RELEASE = """
    SELECT pg_advisory_unlock($1) AS ours, CASE WHEN pg_try_advisory_xact_lock(hashtextextended($2, 0)) THEN 0 ELSE (
        SELECT count(l.pid) FROM pg_notify($2, $3) LEFT JOIN pg_locks AS l
        ON l.locktype = 'advisory' AND l.mode = 'ShareLock' AND l.granted AND l.pid <> $4 AND l.objsubid = 1
        AND (l.classid::bigint << 32) | l.objid::bigint = hashtextextended($2, 0)) END AS told
"""


class AdvisoryStore(PostgresBase):
    """Keep locks on PostgreSQL as session-level advisory locks, without a table.

    It promises less than `PostgresStore`, since the server knows no ttl. A lock is lost at once if its connection is. A
    frozen process keeps its lock until it goes on. If a whole machine vanishes, its locks are free after about 1.5 ttl.
    Each lock takes a connection of its own.

    `Lease`, `FencedLock` and `Elector` need fencing tokens, so they need the store to have a `sequence`. For a lock
    without tokens, use `AdvisoryLock`.

    Args:
        dsn_or_pool: `postgresql://user@host/database`, or an `asyncpg.Pool`, of which only the settings are used. Don't
            connect through a pooler that shares sessions (pgbouncer in transaction mode).
        sequence: the sequence that fencing tokens come from; default: there are no tokens.
        prefix: keeps the names of one application apart from those of another in the same database.

    Raises:
        ConfigurationError: an argument is refused, or asyncpg is not installed.

    Examples:
        >>> store = AdvisoryStore("postgresql://app@db/app", sequence="fence")  # doctest: +SKIP
        >>> await Elector(store, "scheduler").run(work)
    """

    def __init__(self, dsn_or_pool: str | Pool, *, sequence: str | None = None, prefix: str = "aioelect") -> None:
        if sequence is not None and not _SEQUENCE.fullmatch(str(sequence)):
            raise ConfigurationError(
                f"sequence={sequence!r}; expected the name of a sequence, like 'fence' or 'app.fence'",
                reason="sequence",
            )
        super().__init__(dsn_or_pool, f"advisory:{prefix}")
        self._sequence = sequence
        # The server knows no ttl, can't keep a name after its release, and has tokens only from a sequence.
        self.capabilities = Capabilities(expires=False, keeps=False, mints=sequence is not None)

    async def acquire(self, claim: Claim, *, limit: float) -> Granted | Contended:
        """Lock the name if it is free. The claim keeps the connection until it ends."""
        return await self._runtime.request_order.run(
            claim.name, claim.owner, limit, lambda deadline: self._lock(claim, deadline)
        )

    async def renew(self, claim: Claim, *, limit: float) -> Renewed | Refused:
        """Check that the claim's connection is alive."""
        return await self._runtime.request_order.run(
            claim.name, claim.owner, limit, lambda deadline: self._confirm(claim, deadline)
        )

    async def release(self, claim: Claim, *, keep: float = 0.0, limit: float) -> Released | Refused:
        """Unlock the name if it is ours, and notify the waiters."""
        if keep > 0:
            raise ConfigurationError("an advisory lock can't be kept for a while after its release", reason="keep")
        return await self._runtime.request_order.run(
            claim.name, claim.owner, limit, lambda deadline: self._unlock(claim, deadline), releases=True
        )

    def on_loss(self, claim: Claim, tell: Callable[[], None]) -> None:
        """Call `tell` when the claim's connection is lost, or at once if it already is."""
        held = self._runtime.held_locks.get(claim.owner)
        if held is None:
            tell()
        else:
            held.tell = tell

    async def _lock(self, claim: Claim, deadline: float) -> Granted | Contended:
        connections, held_locks = self._runtime.connections, self._runtime.held_locks
        if (held := held_locks.get(claim.owner)) is not None:
            await held.confirm(claim.ttl, deadline)
            return Granted(held.token)
        channel, _ = self._channel_and_pid(claim.name)
        key, notice = wire.lock_key(self._space, claim.name), acquired_notice(claim).decode()
        connection = await connections.borrow(deadline)
        try:
            arguments = key, self._sequence, claim.identity, claim.ttl, channel, notice
            token = (await statement(connection, _ACQUIRE, arguments, deadline))["token"]
        except BaseException:
            connection.terminate()  # it may have the lock, which no rollback releases
            connections.detach(connection)
            raise
        if not isinstance(token, int):
            connections.give_back(connection)
            return Contended((await self._refused(claim, deadline)).holder or Holder(None, None, None, None))
        connections.detach(connection)
        held_locks[claim.owner] = HeldLock(connection, token, claim.ttl, lambda: held_locks.pop(claim.owner, None))
        return Granted(token)

    async def _confirm(self, claim: Claim, deadline: float) -> Renewed | Refused:
        if (held := self._runtime.held_locks.get(claim.owner)) is None:
            return await self._refused(claim, deadline)
        await held.confirm(claim.ttl, deadline)
        return Renewed()

    async def _unlock(self, claim: Claim, deadline: float) -> Released | Refused:
        if (held := self._runtime.held_locks.get(claim.owner)) is None:
            return await self._refused(claim, deadline)
        channel, own = self._channel_and_pid(claim.name)
        arguments = wire.lock_key(self._space, claim.name), channel, released_notice(claim).decode(), own
        try:
            told = (await statement(held.connection, _RELEASE, arguments, deadline))["told"]
        except BaseException:
            held.connection.terminate()  # this releases the lock, too
            raise
        held.retire()
        self._runtime.connections.give_back(held.connection)
        assert isinstance(told, int)
        return Released(told)

    async def _refused(self, claim: Claim, deadline: float) -> Refused:
        row = await self._runtime.connections.ask(_HOLDER, (wire.lock_key(self._space, claim.name),), deadline)
        who = row["identity"]
        return Refused(None if who is None else Holder(str(who) or None, None, None, None))


class HeldLock:
    """A claim that is held, and its connection. `over` is called when the claim ends for any reason.

    The server knows no ttl: it ends a claim only with its session. So the ttl is enforced here. A claim that is not
    confirmed in time ends, since its connection is closed.
    """

    def __init__(self, connection: Connection, token: int, ttl: float, over: Callable[[], object]) -> None:
        self.connection = connection
        self.token = token
        self.tell: Callable[[], None] | None = None  # called when the connection is lost
        self._over = over
        self._loop = asyncio.get_running_loop()
        self._ping: asyncio.Task[object] | None = None
        self._timer = self._loop.call_later(ttl, connection.terminate)
        connection.add_termination_listener(self._on_termination)

    async def confirm(self, ttl: float, deadline: float) -> None:
        """Check that the connection is alive, and restart the ttl.

        If the reply is late, the connection stays open, and the next call waits for that reply first.

        Raises:
            StoreUnavailable: no answer until `deadline`, or the connection was lost.
        """
        if self._ping is not None:  # from an earlier call, so it proves less than a new one
            await self._answer(self._ping, deadline)
        sent_at = self._loop.time()
        self._ping = spawn_silent(self.connection.fetchrow("SELECT 1"), "ping")
        await self._answer(self._ping, deadline)
        self._timer.cancel()
        self._timer = self._loop.call_at(sent_at + ttl, self.connection.terminate)

    async def _answer(self, ping: asyncio.Task[object], deadline: float) -> None:
        limit = deadline - self._loop.time()
        await asyncio.wait({ping}, timeout=limit)
        if not ping.done():
            raise timed_out(limit).error()
        self._ping = None
        if (error := ping.exception()) is not None:
            self.connection.terminate()
            raise refusal_of(error)

    def retire(self) -> None:
        """End the claim. Its connection may be used for something else from now on."""
        self._timer.cancel()
        self.tell = None
        self.connection.remove_termination_listener(self._on_termination)
        self._over()

    def _on_termination(self, _: object) -> None:
        tell = self.tell
        self.retire()
        if tell is not None:
            tell()
