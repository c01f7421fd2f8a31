"""Locks as PostgreSQL's advisory locks. Each term has a session of its own, and ends with it."""

import asyncio
import hashlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import asyncpg

from aioelect._core.store import Claim, Granted, Held, Hint, Holder
from aioelect._util import clock, validation
from aioelect.errors import StoreRejected
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.postgres.database import Database, check_dsn
from aioelect.stores.postgres.errors import translated

_CHANNEL = "aioelect.advisory"
_GIVE_WAY = 0.25  # seconds for which a process lets others go first

# With $2, this also tells the holder that somebody is waiting.
_HOLDER = """
    SELECT application_name, CASE WHEN $2 THEN pg_notify('aioelect.wanted.' || $1::bigint, '') END
    FROM pg_locks LEFT JOIN pg_stat_activity USING (pid)
    WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND (classid::bigint << 32) | objid::bigint = $1
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""
# If the holder's machine vanishes, the server ends the session after 1.5 ttl. It must not do so sooner.
_SET_UP = """
    SELECT set_config(name, value, false) FROM (VALUES
        ('application_name', $1),
        ('idle_session_timeout', '0'),
        ('tcp_keepalives_idle', ceil($2::float8)::text),
        ('tcp_keepalives_interval', ceil($2 / 4)::text),
        ('tcp_user_timeout', ceil($2 * 1500)::text)
    ) AS settings (name, value) WHERE current_setting(name, true) IS NOT NULL
"""


class AdvisoryStore:
    """PostgreSQL's advisory locks, for when you can't add a table. Needs the extra `postgres`.

    It promises less than `PostgresStore`. Each lock takes a connection, and is lost with it. A frozen process keeps its
    locks, and `min_hold` ends with the process. There are no records and no metadata, and no fencing tokens unless you
    give the lock `tokens=PostgresSequence(...)`. A pooler such as PgBouncer is refused with `StoreRejected`.

    Args:
        dsn: "postgresql://user@host/database".
        prefix: keeps your names apart from those of other applications in the same database.
        options: for `asyncpg.connect()`.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> store = AdvisoryStore("postgresql://localhost/app")
        >>> lock = Lease(store, "migration")
    """

    def __init__(self, dsn: str, *, prefix: str = "aioelect", **options: object) -> None:
        dsn = check_dsn(dsn)
        self._prefix = validation.name("prefix", prefix)
        self._databases = PerLoop(lambda: Database(dsn, options, _CHANNEL), Database.aclose)
        self._sessions: dict[Claim, _Session] = {}
        self._give_way_until: dict[str, float] = {}

    def __repr__(self) -> str:
        return f"<AdvisoryStore prefix={self._prefix!r}>"

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        """See `Store`."""
        if claim.metadata not in (None, "{}"):
            raise StoreRejected("advisory locks can't carry metadata: use PostgresStore", reason="configuration")
        if session := self._sessions.get(claim):
            await session.renew(timeout)
            return Granted(None, lost=session.ended)
        if queue and (pause := self._give_way_until.get(claim.name, 0) - clock.now()) > 0:
            return Held(pause)
        # Waiters don't block in pg_advisory_lock(): a statement that runs for days would hold up VACUUM.
        with translated():
            async with asyncio.timeout(timeout):
                if holder := await self._holder(claim.name, timeout, wanted=queue):
                    return Held(max(claim.ttl / 10, 0.25), holder.identity)  # a crash sends no hint
                return await self._try_lock(claim)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        """See `Store`."""
        if session := self._sessions.get(claim):
            await session.renew(timeout)
        return session is not None

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        """See `Store`."""
        session = self._sessions.pop(claim, None)
        if session is None:
            return False
        if session.wanted.is_set() and not again:
            self._give_way_until[claim.name] = clock.now() + keep + _GIVE_WAY
            asyncio.get_running_loop().call_later(keep + _GIVE_WAY, self._give_way_until.pop, claim.name, None)
        if keep:
            session.end_in(keep)
        else:
            await session.unlock(timeout)
        return True

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        """See `Store`. The identity is the session's `application_name`: at most 63 ASCII characters."""
        return await self._holder(name, timeout, wanted=False)

    @contextmanager
    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> Iterator[None]:
        """See `Store`."""
        key = str(self._key(name))
        with self._databases.use() as database, database.watchers.watch(key, hint, waiting=bool(waiter)):
            yield

    async def aclose(self) -> None:
        """Close the connections of the running event loop. Locks that are still held are lost."""
        await self._databases.aclose()

    async def _holder(self, name: str, timeout: float, *, wanted: bool) -> Holder | None:
        with self._databases.use() as database:
            rows = await database.fetch(_HOLDER, self._key(name), wanted, timeout=timeout)
            _refuse_pooler(database)
        return Holder(rows[0]["application_name"] or None, None, None) if rows else None

    async def _try_lock(self, claim: Claim) -> Granted | Held:
        with ExitStack() as stack:
            database = stack.enter_context(self._databases.use())
            connection = await database.connect()
            stack.callback(connection.terminate)  # this also undoes a try whose reply we didn't get
            _refuse_pooler(database)
            session = _Session(database, connection, claim, self._key(claim.name))
            if not await session.try_lock():
                return Held(0)
            self._sessions[claim] = session
            stack.callback(self._sessions.pop, claim, None)
            cleanup = stack.pop_all()
        session.ended.add_done_callback(lambda _: cleanup.close())
        return Granted(None, lost=session.ended)

    def _key(self, name: str) -> int:
        # Never change this: two versions would stop excluding each other.
        digest = hashlib.blake2b(f"advisory:{self._prefix}\0{name}".encode(), digest_size=8, person=b"lock").digest()
        return int.from_bytes(digest, signed=True)


class _Session:
    """The connection of one lock. The server knows no ttl, so we hang up when that has run out."""

    def __init__(self, database: Database, connection: asyncpg.Connection, claim: Claim, key: int) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.wanted = asyncio.Event()
        self._database = database
        self._connection = connection
        self._claim = claim
        self._key = key
        self._busy = asyncio.Lock()
        self._expiry: asyncio.TimerHandle | None = None
        connection.add_termination_listener(self._on_closed)

    async def try_lock(self) -> bool:
        await self._connection.execute(_SET_UP, self._claim.identity, self._claim.ttl)
        await self._connection.add_listener(f"aioelect.wanted.{self._key}", lambda *_: self.wanted.set())
        if await self._notify_if("pg_try_advisory_lock"):
            self.end_in(self._claim.ttl)
            return True
        return False

    async def renew(self, timeout: float) -> None:
        # A timeout leaves the connection open: closing it would free the lock while the work still runs.
        await self._database.run(self._execute("SELECT"), timeout)
        self.end_in(self._claim.ttl)

    async def unlock(self, timeout: float) -> None:
        try:
            await self._database.run(self._notify_if("pg_advisory_unlock"), timeout)
        finally:
            self._connection.terminate()

    def end_in(self, seconds: float) -> None:
        if self._expiry:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(seconds, self._connection.terminate)

    async def _notify_if(self, function: str) -> bool:
        statement = f"SELECT pg_notify('{_CHANNEL}', '{self._key}') WHERE {function}({self._key})"
        return await self._execute(statement) == "SELECT 1"

    async def _execute(self, statement: str) -> str:
        async with self._busy:
            return str(await self._connection.execute(statement))

    def _on_closed(self, _: object) -> None:
        if self._expiry:
            self._expiry.cancel()
        self.ended.set_result(None)


def _refuse_pooler(database: Database) -> None:
    if database.behind_pooler:
        message = "the DSN leads to a pooler such as PgBouncer, where several clients could hold one advisory lock"
        raise StoreRejected(f"{message}: use PostgresStore, or connect to the server itself", reason="configuration")
