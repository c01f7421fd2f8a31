"""Locks as rows of a table. The logic is in `schema.sql`, so that each request is one round trip."""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from importlib import resources

import asyncpg

from aioelect._core.permits import permit_name
from aioelect._core.store import Claim, Granted, Held, Hint, Holder, Locking
from aioelect._util import clock, validation
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.postgres.database import POOL_SIZE, Database
from aioelect.stores.postgres.dsn import connect_arguments
from aioelect.stores.postgres.renewals import Renewals
from aioelect.stores.postgres.turns import Turns

_ACQUIRE = "SELECT * FROM {schema}.acquire_any($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)"
_RENEW = "SELECT {schema}.renew($1, $2, $3, $4)"
_RENEW_MANY = "SELECT {schema}.renew_many($1, $2)"
_RELEASE = "SELECT {schema}.release_any($1, $2, $3, $4, $5, $6, $7)"
_HOLDER = """
    SELECT identity, token, extract(epoch FROM expires - statement_timestamp())::float8, metadata
    FROM {schema}.locks WHERE name = $1 AND owner IS NOT NULL AND expires > statement_timestamp()
"""
_NAMES = "SELECT name FROM {schema}.locks WHERE owner IS NOT NULL AND expires > statement_timestamp()"
_READ_RECORD = "SELECT value FROM {schema}.records WHERE name = $1"
_WRITE_RECORD = "SELECT {schema}.write_record($1, $2, $3, $4)"


class PostgresStore:
    """Locks and records in PostgreSQL tables, directly or through PgBouncer. Needs the extra `postgres`.

    Make one store and share it. It opens its own connections, three when it is quiet and nine under load, so locks
    never wait for your queries. It creates or upgrades its schema at first use; see `ddl` to do that yourself.

    Args:
        dsn: a URL like "postgresql://user@host/database", with options as for libpq or SQLAlchemy. If it lists several
            hosts, the store uses the one that accepts writes.
        schema: the schema that contains the tables. Stores share their locks if database and schema are the same.
        options: arguments for `asyncpg.connect()`, such as `ssl=`, or a function as `password=`.

    Raises:
        ConfigurationError: If an argument is invalid, or the URL has a security option that asyncpg can't enforce.

    Examples:
        >>> store = PostgresStore("postgresql://localhost/app")
        >>> lock = FencedLock(store, "stock:SKU-001")
    """

    def __init__(self, dsn: str, *, schema: str = "aioelect", **options: object) -> None:
        arguments = connect_arguments(dsn, options)
        if not re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", validation.text("schema", schema)):
            raise validation.invalid_argument(
                "schema", schema, "up to 63 lowercase letters, digits and underscores, no digit first"
            )
        self._schema = schema
        self._highest_token = 0
        self._connections = PerLoop(partial(_Connections, arguments, schema), _Connections.aclose)

    def __repr__(self) -> str:
        return f"<PostgresStore schema={self._schema!r}>"

    @property
    def ddl(self) -> str:
        """The SQL that creates or upgrades the schema, for your migrations. It is safe to repeat."""
        return _ddl(self._schema)

    @property
    def max_in_flight(self) -> int:
        """The size of the connection pool. Renewals have a separate one."""
        return POOL_SIZE

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        return await self._acquire(claim, 0, queue=queue, timeout=timeout)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        deadline = clock.now() + timeout
        with self._connections.use() as connections:
            if await connections.renewals.try_renew(claim.name, _digest(claim), claim.ttl, timeout):
                return True
        timeout = max(deadline - clock.now(), 0.001)
        [(held,)] = await self._fetch(_RENEW, claim.name, _digest(claim), claim.ttl, timeout, timeout=timeout)
        return bool(held)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        return await self._release(claim, 0, again=again, keep=keep, timeout=timeout)

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        rows = await self._fetch(_HOLDER, name, timeout=timeout)
        return Holder(*rows[0]) if rows else None

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        return self._wait(name, hint, waiter, semaphore=False) if waiter else self._observe(f"lock:{name}", hint)

    async def aclose(self) -> None:
        await self._connections.aclose()

    def any_permit(self, permits: int) -> Locking:
        return _AnyPermit(self, permits)

    async def names(self, *, timeout: float) -> Sequence[str]:
        with self._connections.use() as connections:
            return [name for (name,) in await connections.database.fetch(_sql(_NAMES, self._schema), timeout=timeout)]

    async def read_record(self, name: str, *, timeout: float) -> str | None:
        rows = await self._fetch(_READ_RECORD, name, timeout=timeout)
        return rows[0]["value"] if rows else None

    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        [(written,)] = await self._fetch(_WRITE_RECORD, name, value, expected, timeout, timeout=timeout)
        return bool(written)

    def watch_record(self, name: str, hint: Hint) -> AbstractContextManager[None]:
        return self._observe(f"record:{name}", hint)

    async def _acquire(self, claim: Claim, permits: int, *, queue: bool, timeout: float) -> Granted | Held:
        with self._connections.use() as connections:
            connections.renewals.pool.warm_up()  # on a slow server, a renewal has no time to connect
        args = permits, _digest(claim), claim.ttl, claim.identity, claim.metadata, claim.waiter, queue
        [(token, permit, holder, remaining)] = await self._fetch(
            _ACQUIRE, claim.name, *args, self._highest_token, timeout, timeout=timeout, order=claim.waiter
        )
        if token is None:
            return Held(remaining, holder)
        self._highest_token = max(self._highest_token, token)
        return Granted(token, permit)

    async def _release(self, claim: Claim, permits: int, *, again: bool, keep: float, timeout: float) -> bool:
        args = permits, _digest(claim), claim.waiter, again, keep, timeout
        [(held,)] = await self._fetch(_RELEASE, claim.name, *args, timeout=timeout, order=claim.waiter)
        return bool(held)

    @contextmanager
    def _wait(self, name: str, hint: Hint, waiter: str, *, semaphore: bool) -> Iterator[None]:
        with self._connections.use() as connections, connections.turns.watch(name, hint, waiter, semaphore=semaphore):
            yield

    @contextmanager
    def _observe(self, key: str, hint: Hint) -> Iterator[None]:
        with self._connections.use() as connections, connections.database.watchers.watch(key, hint, waiting=False):
            yield

    async def _fetch(
        self, template: str, name: str, *args: object, timeout: float, order: str | None = None
    ) -> list[asyncpg.Record]:
        query = _sql(template, self._schema)
        with self._connections.use() as connections:
            return await connections.database.fetch(query, name, *args, timeout=timeout, name=name, order=order)


class _AnyPermit:
    """The requests of one claim on a semaphore."""

    def __init__(self, store: PostgresStore, permits: int) -> None:
        self._store = store
        self._permits = permits
        self._permit = 0

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        answer = await self._store._acquire(claim, self._permits, queue=queue, timeout=timeout)  # noqa: SLF001
        if isinstance(answer, Granted):
            self._permit = answer.permit
        return answer

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        return await self._store.renew(claim._replace(name=permit_name(claim.name, self._permit)), timeout=timeout)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        return await self._store._release(  # noqa: SLF001
            claim, self._permits, again=again, keep=keep, timeout=timeout
        )

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        return self._store._wait(name, hint, waiter or "", semaphore=True)  # noqa: SLF001


class _Connections:
    """Everything that a store has open in one event loop."""

    def __init__(self, arguments: Mapping[str, object], schema: str) -> None:
        self.database = Database(arguments, schema, _ddl(schema))
        self.renewals = Renewals(self.database, _sql(_RENEW_MANY, schema))
        self.turns = Turns(self.database.watchers)
        self.database.on_notification = self.turns.notified

    async def aclose(self) -> None:
        await self.renewals.pool.aclose()
        await self.database.aclose()


def _ddl(schema: str) -> str:
    return _sql(resources.files(__package__).joinpath("schema.sql").read_text(), schema)


def _sql(template: str, schema: str) -> str:
    return template.format(schema=f'"{schema}"', channel=schema)


def _digest(claim: Claim) -> bytes:
    """The server may log its parameters, so it doesn't get the owner value itself."""
    return hashlib.sha256(claim.owner.encode()).digest()
