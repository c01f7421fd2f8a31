"""Locks as rows of a table. The logic is in `schema.sql`, so that each request is one round trip."""

import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import resources

import asyncpg

from aioelect._core.store import Claim, Granted, Held, Hint, Holder
from aioelect._util import validation
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.postgres.database import Database, check_dsn

_ACQUIRE = "SELECT granted, holder, remaining FROM {schema}.acquire($1, $2, $3, $4, $5, $6, $7, $8, $9)"
_RENEW = "SELECT {schema}.renew($1, $2, $3, $4)"
_RELEASE = "SELECT {schema}.release($1, $2, $3, $4, $5, $6)"
_HOLDER = """
    SELECT identity, token, extract(epoch FROM expires - statement_timestamp())::float8, metadata
    FROM {schema}.locks WHERE name = $1 AND owner IS NOT NULL AND expires > statement_timestamp()
"""
_NAMES = "SELECT name FROM {schema}.locks WHERE owner IS NOT NULL AND expires > statement_timestamp()"
_READ_RECORD = "SELECT value FROM {schema}.records WHERE name = $1"
_WRITE_RECORD = "SELECT {schema}.write_record($1, $2, $3, $4)"


class PostgresStore:
    """Locks and records in PostgreSQL tables, directly or through PgBouncer. Needs the extra `postgres`.

    Make one store and share it. It opens up to six connections of its own, so locks never wait for your queries. If its
    schema is missing, it creates it at first use; see `ddl` to do that yourself.

    Args:
        dsn: "postgresql://user@host/database". Of several hosts, the one that accepts writes is used.
        schema: where the tables are. Stores share their locks if database and schema are the same.
        options: for `asyncpg.connect()`, such as `ssl=`, or a function as `password=`.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> store = PostgresStore("postgresql://localhost/app")
        >>> lock = FencedLock(store, "stock:SKU-001")
    """

    def __init__(self, dsn: str, *, schema: str = "aioelect", **options: object) -> None:
        dsn = check_dsn(dsn)
        if not re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", validation.text("schema", schema)):
            raise validation.invalid_argument(
                "schema", schema, "up to 63 lowercase letters, digits and underscores, no digit first"
            )
        self._schema = schema
        self._highest_token = 0
        self._databases = PerLoop(partial(Database, dsn, options, schema, self.ddl), Database.aclose)

    def __repr__(self) -> str:
        return f"<PostgresStore schema={self._schema!r}>"

    @property
    def ddl(self) -> str:
        """The SQL that creates the schema, for your migrations. It is safe to repeat."""
        return self._sql(resources.files(__package__).joinpath("schema.sql").read_text())

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        """See `Store`."""
        args = claim.name, _digest(claim), claim.ttl, claim.identity, claim.metadata, claim.waiter, queue
        [(token, holder, remaining)] = await self._fetch(
            _ACQUIRE, *args, self._highest_token, timeout, timeout=timeout, order=claim.name
        )
        if token is None:
            return Held(remaining, holder)
        self._highest_token = max(self._highest_token, token)
        return Granted(token)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        """See `Store`."""
        args = claim.name, _digest(claim), claim.ttl, timeout
        [(held,)] = await self._fetch(_RENEW, *args, timeout=timeout, urgent=True)
        return bool(held)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        """See `Store`."""
        args = claim.name, _digest(claim), claim.waiter, again, keep, timeout
        [(held,)] = await self._fetch(_RELEASE, *args, timeout=timeout, urgent=True, order=claim.name)
        return bool(held)

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        """See `Store`."""
        rows = await self._fetch(_HOLDER, name, timeout=timeout)
        return Holder(*rows[0]) if rows else None

    @contextmanager
    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> Iterator[None]:
        """See `Store`."""
        with self._databases.use() as database, database.watchers.watch(f"lock:{name}", hint, waiting=bool(waiter)):
            yield

    async def aclose(self) -> None:
        """See `Store`."""
        await self._databases.aclose()

    async def names(self, *, timeout: float) -> Sequence[str]:
        """See `ListingStore`."""
        return [name for (name,) in await self._fetch(_NAMES, timeout=timeout)]

    async def read_record(self, name: str, *, timeout: float) -> str | None:
        """See `RecordStore`."""
        rows = await self._fetch(_READ_RECORD, name, timeout=timeout)
        return rows[0]["value"] if rows else None

    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        """See `RecordStore`."""
        [(written,)] = await self._fetch(_WRITE_RECORD, name, value, expected, timeout, timeout=timeout)
        return bool(written)

    @contextmanager
    def watch_record(self, name: str, hint: Hint) -> Iterator[None]:
        """See `RecordStore`."""
        with self._databases.use() as database, database.watchers.watch(f"record:{name}", hint, waiting=False):
            yield

    async def _fetch(
        self, query: str, *args: object, timeout: float, urgent: bool = False, order: str | None = None
    ) -> list[asyncpg.Record]:
        with self._databases.use() as database:
            return await database.fetch(self._sql(query), *args, timeout=timeout, urgent=urgent, order=order)

    def _sql(self, template: str) -> str:
        return template.format(schema=f'"{self._schema}"', channel=self._schema)


def _digest(claim: Claim) -> bytes:
    """The server may log its parameters, so it doesn't get the owner value itself."""
    return hashlib.sha256(claim.owner.encode()).digest()
