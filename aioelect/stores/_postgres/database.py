"""The connections of one store in one event loop."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from weakref import WeakSet

import asyncpg

from aioelect._util.tasks import WaitGroup, spawn
from aioelect.errors import StoreRejected
from aioelect.stores._common.watchers import Watchers
from aioelect.stores._postgres.dsn import Hosts
from aioelect.stores._postgres.errors import translated
from aioelect.stores._postgres.pool import SILENCE_LIMIT, Pool

SetUp = Callable[[asyncpg.Connection], Awaitable[object]]

_NEXT_HOST_AFTER = 0.25
_PING_EVERY = 15.0
_SETUP_TIMEOUT = 30.0

_SCHEMA_MISSING = asyncpg.InvalidSchemaNameError, asyncpg.UndefinedFunctionError, asyncpg.UndefinedTableError
# These statements run before the schema is created. Concurrent IF NOT EXISTS statements can fail, so an advisory lock
# makes instances run them one at a time. Reading a table afterwards makes the session refresh its catalog cache.
_BEFORE_DDL = """
    SET LOCAL search_path = pg_catalog, pg_temp;
    SET LOCAL lock_timeout = '10s';
    SELECT pg_advisory_xact_lock(hashtextextended('aioelect.ddl', 0));
    SELECT FROM pg_namespace LIMIT 0;
"""
# `locks.sql` requires this isolation level. The timeout applies to reads: a session that waits for a locked table
# doesn't notice that we have closed its connection. Behind a pooler, the process ID differs, so nothing is changed.
# Without keepalives, a connection that we have closed during an outage would occupy a slot for over two hours.
_CONFIGURE_IF_DIRECT = """
    SET LOCAL search_path = pg_catalog, pg_temp;
    SELECT set_config('default_transaction_isolation', 'read committed', false),
        set_config('lock_timeout', '1s', false),
        set_config('tcp_keepalives_idle', '60', false),
        set_config('tcp_keepalives_interval', '10', false)
    WHERE pg_backend_pid() = {pid:d}
"""
# A standby rejects every query at SERIALIZABLE, which may be the role's default. The two statements form one implicit
# transaction, so the level doesn't stay behind in a pooler's session.
_SELECT_IF_WRITABLE = """
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SELECT WHERE NOT pg_catalog.current_setting('transaction_read_only')::pg_catalog.bool
"""


class Database:
    """A connection pool for requests, and one connection that listens for notifications.

    Args:
        hosts: the servers to connect to.
        pool_size: the number of connections for requests.
        channel: the channel to listen on. Each payload is passed to `on_notification`, which by default wakes the
            watchers whose key equals the payload.
        ddl: the SQL to run if a query finds that the schema is missing.
        clean_up: statements that each new connection runs first. The connection is used even if they fail.
    """

    def __init__(self, hosts: Hosts, pool_size: int, channel: str, ddl: str = "", clean_up: str = "") -> None:
        self.watchers = Watchers(self._listen)
        self.on_notification: Callable[[str], None] = self.watchers.changed
        self.pool = Pool(self.connect, pool_size)
        self.background = WaitGroup()
        self.behind_pooler = False  # This is detected when the first connection is opened.
        self._hosts = hosts
        self._channel = channel
        self._ddl = ddl
        self._clean_up = clean_up
        self._connections: WeakSet[asyncpg.Connection] = WeakSet()

    async def fetch(self, query: str, *args: object, timeout: float, name: str | None = None) -> list[asyncpg.Record]:
        """Run a query and return its rows. Errors mention the lock or record `name`."""
        with translated(name):
            async with asyncio.timeout(timeout):
                return await self.pool.run(partial(self.query, query, args), timeout)

    async def query(self, query: str, args: tuple[object, ...], connection: asyncpg.Connection) -> list[asyncpg.Record]:
        """Run a query on the given connection, after creating the schema if necessary."""
        try:
            return list(await connection.fetch(query, *args))
        except _SCHEMA_MISSING:
            await connection.execute(_BEFORE_DDL + self._ddl)
            return list(await connection.fetch(query, *args))

    async def connect(self, set_up: SetUp | None = None) -> asyncpg.Connection:
        """Open a connection, detect whether it goes through a pooler, and pass the connection to `set_up`."""
        # Behind a pooler, prepared statements and settings would end up in the sessions of other clients.
        known_pooler = self.behind_pooler
        hosts = [{**host, "statement_cache_size": 0} for host in self._hosts] if known_pooler else self._hosts
        connection = await _connect_to_primary(hosts)
        self._connections.add(connection)
        try:
            async with asyncio.timeout(_SETUP_TIMEOUT):
                if await self._configure(connection) or known_pooler:
                    if set_up:
                        await set_up(connection)
                    return connection
        except BaseException:
            connection.terminate()
            raise
        connection.terminate()
        self.behind_pooler = True
        return await self.connect(set_up)

    async def aclose(self) -> None:
        """Close all connections, without waiting for the server."""
        await asyncio.gather(self.watchers.aclose(), self.pool.aclose())
        for connection in list(self._connections):
            connection.terminate()
        await self.background.wait()

    async def _configure(self, connection: asyncpg.Connection) -> bool:
        """Clean up and configure in one round trip. Return False if the connection goes through a pooler."""
        configure = _CONFIGURE_IF_DIRECT.format(pid=connection.get_server_pid())
        try:
            status: str = await connection.execute(self._clean_up + configure)
        except asyncpg.PostgresError:
            if connection.is_closed():
                raise
            status = await connection.execute(configure)
        return status == "SELECT 1"

    async def _listen(self) -> None:
        with translated():
            connection = await self.connect(self._subscribe)
            try:
                closed = asyncio.get_running_loop().create_future()
                connection.add_termination_listener(closed.set_result)
                self.watchers.established()
                while True:  # The loop ends when a ping raises an error.
                    await asyncio.wait({closed}, timeout=_PING_EVERY)
                    await connection.execute("SELECT", timeout=SILENCE_LIMIT)
            finally:
                connection.terminate()

    async def _subscribe(self, connection: asyncpg.Connection) -> None:
        if self.behind_pooler:
            raise StoreRejected("LISTEN is not supported through a connection pooler", reason="configuration")
        await connection.add_listener(
            self._channel, lambda _connection, _pid, _channel, payload: self.on_notification(payload)
        )


async def _connect_to_primary(hosts: Hosts) -> asyncpg.Connection:
    """Connect to the host that accepts writes.

    asyncpg checks the role that a host reports at login, but PgBouncer keeps reporting the role that it saw first. We
    therefore ask the server itself before we choose between hosts, or refuse the only one.
    """
    if len(hosts) == 1:  # This saves a round trip, and lets asyncpg choose between the hosts in PGHOST.
        with suppress(asyncpg.TargetServerAttributeNotMatched):
            return await asyncpg.connect(**hosts[0])
    return await _connect_to_any(hosts)


async def _connect_to_any(hosts: Hosts) -> asyncpg.Connection:
    """Return a connection to the first host that confirms that it accepts writes.

    asyncpg tries hosts one after another, so it never gets past a frozen host. This function tries the next host when
    an attempt fails or is slow, and lets the earlier attempts continue.
    """
    untried = list(hosts)
    attempts: set[asyncio.Task[asyncpg.Connection]] = set()
    errors: list[Exception] = []
    try:
        while untried or attempts:
            if untried:
                attempts.add(spawn(_connect_if_writable(untried.pop(0))))
            patience = _NEXT_HOST_AFTER if untried else None
            done, _ = await asyncio.wait(attempts, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                attempts.remove(attempt)
                try:
                    return attempt.result()
                except Exception as error:  # noqa: BLE001 - it is raised below, unless another host succeeds
                    errors.append(error)
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_unused)
    # An error such as a wrong password says more than the fact that another host is down or a standby.
    raise min(errors, key=lambda error: isinstance(error, (OSError, asyncpg.TargetServerAttributeNotMatched)))


async def _connect_if_writable(host: Mapping[str, object]) -> asyncpg.Connection:
    connection = await asyncpg.connect(**{**host, "target_session_attrs": "any"})
    try:
        # Without parameters, execute() prepares no statement, which would stay behind in a pooler's session.
        status = await connection.execute(_SELECT_IF_WRITABLE, timeout=_SETUP_TIMEOUT)
    except BaseException:
        connection.terminate()
        raise
    if status != "SELECT 1":
        connection.terminate()
        raise asyncpg.TargetServerAttributeNotMatched("the server is read-only")
    return connection


def _close_unused(attempt: asyncio.Task[asyncpg.Connection]) -> None:
    if not attempt.cancelled() and not attempt.exception():
        attempt.result().terminate()
