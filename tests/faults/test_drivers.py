"""Cancelled work can clean up: database drivers abort their statement, roll back, and stay usable."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial

import asyncpg
import psycopg
import pytest
from psycopg_pool import AsyncConnectionPool
from redis.asyncio import Redis
from sqlalchemy.ext.asyncio import create_async_engine

from aioelect import Elector, FencedLock, LeaseLost, Term
from support.postgres import execute
from support.wait import eventually

Transaction = Callable[[str], Awaitable[None]]


@asynccontextmanager
async def sqlalchemy(driver: str, url: str, isolation: str = "READ COMMITTED") -> AsyncIterator[Transaction]:
    async def run(statement: str) -> None:
        async with engine.begin() as connection:
            await connection.exec_driver_sql(statement)

    engine = create_async_engine(url.replace("://", f"+{driver}://"), isolation_level=isolation)
    try:
        yield run
    finally:
        await engine.dispose()


@asynccontextmanager
async def psycopg_pool(url: str) -> AsyncIterator[Transaction]:
    async def run(statement: str) -> None:
        async with pool.connection() as connection:
            await connection.execute(statement)

    async with AsyncConnectionPool(url, min_size=1, open=False) as pool:
        yield run


@asynccontextmanager
async def single(driver: str, url: str) -> AsyncIterator[Transaction]:
    async def run(statement: str) -> None:
        async with connection.transaction():
            await connection.execute(statement)

    connection = await (asyncpg.connect(url) if driver == "asyncpg" else psycopg.AsyncConnection.connect(url))
    try:
        yield run
    finally:
        await connection.close()


CLIENTS: dict[str, Callable[[str], AbstractAsyncContextManager[Transaction]]] = {
    "sqlalchemy-asyncpg": partial(sqlalchemy, "asyncpg"),
    "sqlalchemy-psycopg": partial(sqlalchemy, "psycopg"),
    "psycopg-pool": psycopg_pool,
    "asyncpg": partial(single, "asyncpg"),
    "psycopg": partial(single, "psycopg"),
}


@pytest.fixture(autouse=True)
def _table(postgres: str) -> None:
    execute(postgres, "CREATE TABLE t AS SELECT ''::text AS writer")


def query_is_running(url: str) -> bool:
    query = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
    return bool(execute(url, query))


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_shutdown_aborts_the_statement(redis: Redis, postgres: str, name: str, driver: str) -> None:
    async with sqlalchemy(driver, postgres, "AUTOCOMMIT") as run:
        elector = Elector(redis, name, ttl=60, shutdown_timeout=0.3)
        async with elector.running(lambda _: run("UPDATE t SET writer = 'old' FROM pg_sleep(300)")):
            await eventually(lambda: query_is_running(postgres), timeout=20)
        async with FencedLock(redis, name):
            assert not query_is_running(postgres)  # otherwise the old statement would overwrite the new value later
            await run("UPDATE t SET writer = 'new'")
    assert execute(postgres, "SELECT writer FROM t") == [("new",)]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_cancelling_all_tasks_aborts_the_statement(redis: Redis, postgres: str, name: str, driver: str) -> None:
    async with sqlalchemy(driver, postgres, "AUTOCOMMIT") as run:
        before, elector = asyncio.all_tasks(), Elector(redis, name, ttl=60)
        leader = asyncio.create_task(elector.run(lambda _: run("UPDATE t SET writer = 'old' FROM pg_sleep(300)")))
        await eventually(lambda: query_is_running(postgres), timeout=20)
        for task in asyncio.all_tasks() - before:  # as asyncio.run() does at its end
            task.cancel()
        await asyncio.wait({leader})
        await eventually(lambda: not query_is_running(postgres), timeout=20)


@pytest.mark.parametrize("client", CLIENTS)
async def test_lost_lock_rolls_back_the_transaction(redis: Redis, postgres: str, name: str, client: str) -> None:
    async def delete_lock(term: Term) -> None:
        await eventually(lambda: query_is_running(postgres), timeout=20)
        await redis.flushall()
        with suppress(LeaseLost):
            await term.renew()

    async with CLIENTS[client](postgres) as run:
        with pytest.raises(LeaseLost):
            async with FencedLock(redis, name, ttl=60) as term:
                term.start_soon(delete_lock, term)
                await run("UPDATE t SET writer = 'old' RETURNING pg_sleep(300)")  # sleeps with the row locked
        async with asyncio.timeout(10), FencedLock(redis, name):
            await run("UPDATE t SET writer = writer || 'new'")
    assert execute(postgres, "SELECT writer FROM t") == [("new",)]
