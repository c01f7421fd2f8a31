"""Stores locks as rows of a table. The logic is in `locks.sql`, so that each request takes one round trip."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime

from aioelect._core.names import permit_name
from aioelect._core.protocols import Finding, Hint, Holder, Locking
from aioelect._util import validation
from aioelect.stores._postgres.diagnosis import diagnose_tables
from aioelect.stores._postgres.dsn import parse_dsn
from aioelect.stores._postgres.operations import BATCH_SIZE
from aioelect.stores._postgres.rows import LockRows
from aioelect.stores._postgres.schema import Schema

# A semicolon in a comment or in the body of a function doesn't end a statement.
_STATEMENT = re.compile(r"\s*((?:--[^\n]*|\$\$.*?\$\$|[^;])++);", re.DOTALL)
_DEDICATED_CONNECTIONS = 2  # one for renewals, and one for LISTEN

_WAITERS = "SELECT {schema}.waiter_identities($1)"
_NAMES = "SELECT name FROM {schema}.locks WHERE owner IS NOT NULL AND expires > pg_catalog.statement_timestamp()"
_HAS_SCHEMA = "SELECT FROM pg_namespace WHERE nspname = $1"


class PostgresStore(LockRows):
    """Stores locks and records in PostgreSQL tables. Requires the `postgres` extra.

    Create one store per process and share it. The store opens its own connections, so locks never wait behind your
    application's queries. It works through PgBouncer.

    The store creates its schema on first use. To do that in your own migrations instead, run `ddl`.

    The options of the URL have these effects:

    - `sslmode` or `ssl`, `sslrootcert`, `sslcert`, `sslkey` and `sslcrl` are honoured. `ssl=true` and
      `sslrootcert=system` verify the server against the system's CA file. A CA file in `sslrootcert` is ignored under
      the default `sslmode`, and only `verify-full` checks the host name.
    - `connect_timeout` or `timeout` limits each connection attempt. The default is 60 s.
    - `host` (which may be repeated), `application_name`, `options` and server settings are honoured.
    - `prepared_statement_cache_size=0` or `statement_cache_size=0` turns named prepared statements off. Other sizes are
      ignored.
    - `keepalives*`, `tcp_user_timeout`, `command_timeout`, `target_session_attrs` and `pgbouncer` are ignored, because
      the store handles these itself.
    - `channel_binding` and `gssencmode` are ignored if they are `prefer` or `disable`, and refused if `require`.
    - `require_auth`, `requirepeer`, `sslcrldir` and `hostaddr` are refused.

    Waiters are served in order, but after an expiry or `aioelect release`, the first request acquires the lock.

    PostgreSQL commits the transactions that use `NOTIFY` one at a time, across the whole server. If your application
    uses `NOTIFY` too, its commits can delay the store's requests. The store commits its changes first and notifies
    afterwards, so it keeps no row locked while it waits. It gives up a notification after 10 s, or at your
    `statement_timeout`. The waiter then notices the release within a ttl.

    A connection that stops responding gets one spare, for up to 10 s. While a synchronous standby is away, no lock is
    granted. So that retries don't fill the server, each new connection calls `pg_terminate_backend()` on the store's
    sessions that have waited over 10 s for the standby.

    Args:
        dsn: a URL such as "postgresql://user@host/database", with the options of libpq or SQLAlchemy. If the URL lists
            several hosts, the store uses the host that accepts writes. Asking costs each new connection a round trip.
        prefix: the name of the schema that contains the tables. Stores that use the same database and prefix share
            their locks.
        max_connections: the most connections per event loop, apart from a temporary spare for a silent one. One sends
            renewals, one listens, and the rest send all other requests. Default: the URL's option of that name, or 3.
        options: keyword arguments for `asyncpg.connect()`, such as `ssl=`, or a function as `password=`.

    Raises:
        ConfigurationError: an argument is invalid or unknown, or the URL has a security option that asyncpg can't
            enforce.

    Examples:
        >>> store = PostgresStore("postgresql://localhost/app")
        >>> lock = FencedLock(store, "stock:SKU-001")
    """

    def __init__(
        self, dsn: str, *, prefix: str = "aioelect", max_connections: int | None = None, **options: object
    ) -> None:
        hosts, limit_in_url = parse_dsn(dsn, options)
        prefix = validation.text("prefix", prefix)
        if not re.fullmatch(r"[A-Za-z0-9_.:-]{1,63}", prefix):  # it becomes part of the SQL
            raise validation.invalid_argument("prefix", prefix, "up to 63 ASCII letters, digits and characters of _.:-")
        limit = limit_in_url if max_connections is None else max_connections
        limit = validation.integer("max_connections", 3 if limit is None else limit, minimum=3, maximum=100)
        self._pool_size = limit - _DEDICATED_CONNECTIONS
        super().__init__(Schema(hosts, self._pool_size, prefix))

    def __repr__(self) -> str:
        return f"<PostgresStore prefix={self._schema.name!r}>"

    @property
    def ddl(self) -> list[str]:
        """The statements that create the schema, for use in your migrations. They are safe to run repeatedly."""
        return _STATEMENT.findall(self._schema.ddl)

    @property
    def max_in_flight(self) -> int:
        """Two batches per connection. A higher limit would only make requests wait with their timeouts running."""
        return 2 * BATCH_SIZE * self._pool_size

    def any_permit(self, permits: int) -> Locking:
        return LockRows(self._schema, permits)

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        row = await self._schema.call("holder", name, timeout=timeout)
        if row is None:
            return None
        since = datetime.fromisoformat(row["since"]).astimezone(UTC)
        return Holder(row["identity"], row["token"], float(row["remaining"]), row["metadata"], since)

    async def waiters(self, name: str, *, timeout: float) -> Sequence[str | None]:
        # The queue of a semaphore is stored in the row of its first permit.
        rows = await self._schema.fetch(_WAITERS, [name, permit_name(name, 0)], timeout=timeout, name=name)
        return [identity for (identity,) in rows]

    async def readers(self, name: str, *, timeout: float) -> Sequence[str]:
        return list(await self._schema.call("readers", name, timeout=timeout))

    async def names(self, *, timeout: float) -> Sequence[str]:
        return [name for (name,) in await self._schema.fetch(_NAMES, timeout=timeout)]

    async def force_release(self, name: str, token: int, *, timeout: float) -> bool:
        return bool(await self._schema.call("force_release", name, token=token, timeout=timeout))

    async def has_schema(self, *, timeout: float) -> bool:
        """Return whether the schema exists. Unlike other requests, this doesn't create it."""
        return bool(await self._schema.fetch(_HAS_SCHEMA, self._schema.name, timeout=timeout))

    async def diagnose(self, *, timeout: float) -> Sequence[Finding]:
        """Check the server's settings. This needs no additional privileges.

        | check | reported if |
        |---|---|
        | `persistence` | `fsync` is off |
        | `replicas` | no standby is connected, or replication is asynchronous |
        | `connections` | the server has fewer than five connections left |
        | `pooler` | the connection goes through a pooler such as PgBouncer |

        You can leave `synchronous_commit` off, because the store turns it on for its own transactions.
        """
        with self._schema.connections.use() as connections:
            return await diagnose_tables(connections, timeout)

    async def read_record(self, name: str, *, timeout: float) -> str | None:
        value: str | None = await self._schema.call("read_record", name, timeout=timeout)
        return value

    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        return bool(await self._schema.call("write_record", name, value=value, expected=expected, timeout=timeout))

    async def delete_record(self, name: str, *, expected: str, timeout: float) -> bool:
        return bool(await self._schema.call("delete_record", name, expected=expected, timeout=timeout))

    @contextmanager
    def watch_record(self, name: str, hint: Hint) -> Iterator[None]:
        with self._schema.connections.use() as database, database.watchers.watch(f"record:{name}", hint, waiting=False):
            yield

    async def aclose(self) -> None:
        await self._schema.connections.aclose()
