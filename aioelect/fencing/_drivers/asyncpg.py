"""The `Driver` for asyncpg."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, nullcontext

import asyncpg

from aioelect.fencing._drivers.base import CONNECTION_FAILURE, Connect, Link, already_in_transaction


def connector(target: object) -> Connect | None:
    if isinstance(target, asyncpg.Pool):
        return lambda: _borrow(target)
    if isinstance(target, asyncpg.Connection):
        return lambda: nullcontext(_Link(target))
    return None


def sqlstate(error: BaseException) -> str | None:
    if isinstance(error, asyncpg.InterfaceError | asyncpg.InternalClientError):
        return CONNECTION_FAILURE
    return error.sqlstate if isinstance(error, asyncpg.PostgresError) else None


@asynccontextmanager
async def _borrow(pool: asyncpg.Pool) -> AsyncIterator[Link]:
    async with pool.acquire() as connection:
        yield _Link(connection)


class _Link(Link):
    def __init__(self, connection: asyncpg.Connection) -> None:
        self.handle = self._connection = connection

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        if self._connection.is_in_transaction():
            raise already_in_transaction()
        async with self._connection.transaction():
            yield

    async def fetch(self, sql: str, parameters: Sequence[object]) -> list[int]:
        return [row[0] for row in await self._connection.fetch(sql, *parameters)]
