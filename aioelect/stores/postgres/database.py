"""The connections of one store in one event loop."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TypeVar
from weakref import WeakSet, WeakValueDictionary

import asyncpg

from aioelect.errors import ConfigurationError, StoreRejected
from aioelect.stores._watchers import Watchers
from aioelect.stores.postgres.errors import translated

T = TypeVar("T")

_POOL_SIZE = 5
_KEPT_FOR_HOLDERS = 2
_CONNECT_TIMEOUT = 3.0  # if a request has less time, its connection still serves the next try
_PING_EVERY = 15.0

_SCHEMA_MISSING = asyncpg.InvalidSchemaNameError, asyncpg.UndefinedFunctionError, asyncpg.UndefinedTableError
# IF NOT EXISTS fails in a race, so take turns. Opening a table then makes the session refresh its catalog cache.
_BEFORE_DDL = "SELECT pg_advisory_xact_lock(hashtextextended('aioelect.ddl', 0)); SELECT FROM pg_namespace LIMIT 0;"


def check_dsn(dsn: object) -> str:
    """Return the URL for asyncpg, without the driver that SQLAlchemy's URLs name."""
    if isinstance(dsn, str):
        scheme, _, rest = dsn.partition("://")
        if scheme.partition("+")[0] in ("postgresql", "postgres"):
            return f"postgresql://{rest}"
    message = "dsn: expected a str like 'postgresql://user@host/database'; the store opens its own connections"
    raise ConfigurationError(message, reason="dsn")  # without the value, which may contain a password


class Database:
    """A small pool for requests, and a connection that listens to `channel`. Runs `ddl` if the schema is missing."""

    def __init__(self, dsn: str, options: Mapping[str, object], channel: str, ddl: str = "") -> None:
        self.watchers = Watchers(self._listen)
        self.behind_pooler = False  # known after the first request
        self._dsn = dsn
        self._options = {"target_session_attrs": "read-write", **options}
        self._channel = channel
        self._ddl = ddl
        self._pool = asyncpg.create_pool(
            min_size=0, max_size=_POOL_SIZE, connect=lambda *_, **__: self.connect(), reset=_skip_reset
        )
        self._slots = asyncio.Semaphore(_POOL_SIZE - _KEPT_FOR_HOLDERS)
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._connections: WeakSet[asyncpg.Connection] = WeakSet()
        self._suspect_pids: set[int] = set()
        self._requests: set[asyncio.Task[object]] = set()

    async def fetch(
        self, query: str, *args: object, timeout: float, urgent: bool = False, order: str | None = None
    ) -> list[asyncpg.Record]:
        """Return the rows of a query.

        An `urgent` one never waits behind a crowd of others. Those with the same `order` run one after the other.
        """
        deadline = asyncio.get_running_loop().time() + timeout

        async def request() -> list[asyncpg.Record]:
            async with AsyncExitStack() as stack:
                async with asyncio.timeout_at(deadline):
                    if order is not None:
                        await stack.enter_async_context(self._turns.setdefault(order, asyncio.Lock()))
                    if not urgent:
                        await stack.enter_async_context(self._slots)
                async with self._borrow(timeout) as connection, asyncio.timeout(timeout):
                    if asyncio.get_running_loop().time() < deadline:
                        return await self._fetch(connection, query, args)
            raise TimeoutError

        return await self.run(request(), timeout)

    async def run(self, request: Coroutine[object, None, T], timeout: float) -> T:
        """Wait for a request, which goes on if the caller gives up: interrupting it could cost its connection."""
        task = asyncio.create_task(request)
        self._requests.add(task)
        task.add_done_callback(self._forget)
        await asyncio.wait({task}, timeout=timeout)
        with translated():
            if not task.done():
                raise TimeoutError
            if task.cancelled():
                raise ConnectionAbortedError("the store was closed")
            return task.result()

    async def connect(self) -> asyncpg.Connection:
        """Open a connection, and find out whether it leads to a pooler."""
        if self.behind_pooler:  # prepared statements and settings would end up in the sessions of others
            return await self._open(statement_cache_size=0)
        connection = await self._open()
        try:
            # A pooler greets us with a made-up process id, so this selects no row there, and sets nothing.
            status = await connection.execute(
                "SELECT set_config('default_transaction_isolation', 'read committed', false)"
                f" WHERE pg_backend_pid() = {connection.get_server_pid():d}"
            )
        except BaseException:
            connection.terminate()
            raise
        if status == "SELECT 1":
            return connection
        connection.terminate()
        self.behind_pooler = True
        return await self.connect()

    async def aclose(self) -> None:
        """Close all connections, without waiting for the server."""
        for request in self._requests:
            request.cancel()
        await asyncio.gather(self.watchers.aclose(), *self._requests, return_exceptions=True)
        (await self._pool).terminate()
        for connection in list(self._connections):
            connection.terminate()

    async def _open(self, **overrides: object) -> asyncpg.Connection:
        connection = await asyncpg.connect(self._dsn, **self._options | overrides)
        self._connections.add(connection)
        self._suspect_pids.discard(connection.get_server_pid())
        return connection

    @asynccontextmanager
    async def _borrow(self, timeout: float) -> AsyncIterator[asyncpg.Connection]:
        pool = await self._pool
        async with asyncio.timeout(max(timeout, _CONNECT_TIMEOUT)):
            while (connection := await pool.acquire()).get_server_pid() in self._suspect_pids:
                connection.terminate()
        slow = asyncio.get_running_loop().call_later(timeout / 2, self._suspect_all)  # before the caller tries again
        try:
            yield connection
        except (asyncpg.LockNotAvailableError, asyncpg.TransactionRollbackError):
            raise  # the connection is fine
        except BaseException:
            self._suspect_all()
            with suppress(asyncpg.InterfaceError):  # already closed
                connection.terminate()
            raise
        finally:
            slow.cancel()
            await pool.release(connection)

    def _suspect_all(self) -> None:
        """If one connection is dead or read-only, all may be. A renewal has too few tries to test them one by one."""
        self._suspect_pids = {each.get_server_pid() for each in self._connections if not each.is_closed()}

    async def _fetch(
        self, connection: asyncpg.Connection, query: str, args: tuple[object, ...]
    ) -> list[asyncpg.Record]:
        try:
            return list(await connection.fetch(query, *args))
        except _SCHEMA_MISSING:
            await connection.execute(_BEFORE_DDL + self._ddl)
            return list(await connection.fetch(query, *args))

    def _forget(self, request: asyncio.Task[object]) -> None:
        self._requests.remove(request)
        if not request.cancelled():
            request.exception()  # its caller may be gone

    async def _listen(self) -> None:
        with translated():
            async with asyncio.timeout(_CONNECT_TIMEOUT):
                connection = await self.connect()
            try:
                if self.behind_pooler:
                    raise StoreRejected("LISTEN doesn't work through a pooler", reason="configuration")
                closed = asyncio.get_running_loop().create_future()
                connection.add_termination_listener(closed.set_result)
                async with asyncio.timeout(_CONNECT_TIMEOUT):
                    await connection.add_listener(self._channel, self._on_notification)
                self.watchers.established()
                while True:  # until the ping fails
                    await asyncio.wait({closed}, timeout=_PING_EVERY)
                    await connection.execute("SELECT", timeout=_CONNECT_TIMEOUT)
            finally:
                connection.terminate()

    def _on_notification(self, _connection: object, _pid: int, _channel: str, payload: str) -> None:
        self.watchers.changed(payload)


async def _skip_reset(_: asyncpg.Connection) -> None:
    """Our requests leave nothing in a session, so the pool can save this round trip."""
