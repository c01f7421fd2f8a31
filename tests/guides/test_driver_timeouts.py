"""The driver settings of docs/guides/fencing.md, when the server vanishes or ends its connections."""

import asyncio
import traceback
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from types import ModuleType

import asyncpg
import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import sessionmaker

from aioelect import FencedLock, blocking
from aioelect.fencing import PostgresGuard, fence_table_sql
from support.guides import read_block
from support.pgbouncer import via
from support.postgres import Postgres, end_sessions, execute
from support.proxy import Proxy, can_drop_packets
from support.servers import Server
from support.wait import eventually

PATIENCE = 40.0

# A black hole isn't enough for psycopg, because the proxy's kernel would still acknowledge every packet.
needs_filter = pytest.mark.skipif(not can_drop_packets(), reason="needs a socket filter")
needs_new_asyncpg = pytest.mark.skipif(
    tuple(map(int, asyncpg.__version__.split(".")[:2])) < (0, 32), reason="the guide asks for asyncpg 0.32"
)


@pytest.fixture
async def proxy(shared_postgres: Postgres) -> AsyncIterator[Proxy]:
    async with Proxy(shared_postgres, raw=True) as proxy:
        yield proxy


@pytest.fixture
def address(postgres: str, proxy: Proxy) -> dict[str, str]:
    """The replacement that sends the guide's connections through the proxy."""
    return {"localhost/app": f"postgres@127.0.0.1:{proxy.port}/{postgres.rpartition('/')[2]}"}


def load_settings(setting: str, replacements: dict[str, str]) -> ModuleType:
    module = ModuleType("settings")
    exec(read_block("fencing.md", setting, replacements), vars(module))  # noqa: S102
    return module


@needs_filter
async def test_blocking_guard_frees_the_lock(
    address: dict[str, str], proxy: Proxy, postgres: str, server: Server
) -> None:
    def write() -> None:
        guard = blocking.PostgresGuard(sessionmaker(engine))
        lock = blocking.FencedLock(server.url, "stock")
        with ExitStack() as faults, lock as term, guard.transaction(term, timeout=600) as session:
            faults.enter_context(proxy.dropping_packets())
            session.execute(text("SELECT 1"))

    engine = load_settings("tcp_user_timeout", address).engine
    execute(postgres, fence_table_sql())
    with pytest.raises(OperationalError, match="timed out"):
        await asyncio.wait_for(asyncio.to_thread(write), PATIENCE)
    assert await FencedLock(server.url, "stock").holder() is None


@needs_filter
async def test_psycopg_query_that_awaits_its_reply_frees_the_lock(
    address: dict[str, str], proxy: Proxy, postgres: str, server: Server
) -> None:
    async def query() -> None:
        async with FencedLock(server.url, "stock"), pool.connection() as connection:
            await connection.execute("SELECT pg_sleep(600)")

    async with load_settings("tcp_user_timeout", address).pool as pool:
        task = asyncio.create_task(query())
        sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
        await eventually(lambda: execute(postgres, sleeping), PATIENCE)
        await asyncio.sleep(0.5)  # for a delayed acknowledgement, so that only the keepalives can notice the fault
        with proxy.dropping_packets(), pytest.raises(psycopg.OperationalError, match="timed out"):
            await asyncio.wait_for(task, PATIENCE)
    assert await FencedLock(server.url, "stock").holder() is None


@needs_new_asyncpg
async def test_asyncpg_query_frees_the_lock(address: dict[str, str], proxy: Proxy, server: Server) -> None:
    async def query() -> None:
        async with FencedLock(server.url, "stock"), pool.acquire() as connection, connection.transaction():
            proxy.black_hole()
            await connection.execute("SELECT 1")

    pool = await load_settings('"command_timeout"', address | {": 30": ": 2"}).create_pool()
    try:
        await assert_times_out(asyncio.create_task(query()), server)
    finally:
        pool.terminate()


@needs_new_asyncpg
async def test_sqlalchemy_over_asyncpg_frees_the_lock(address: dict[str, str], proxy: Proxy, server: Server) -> None:
    async def query() -> None:
        async with FencedLock(server.url, "stock"), engine.begin() as connection:
            await connection.execute(text("SELECT 1"))
            proxy.black_hole()
            await connection.execute(text("SELECT 2"))

    engine = load_settings('"command_timeout"', address | {": 30": ": 2"}).engine
    await assert_times_out(asyncio.create_task(query()), server)


async def assert_times_out(query: asyncio.Task[None], server: Server) -> None:
    await asyncio.wait([query], timeout=PATIENCE)
    # If asyncpg has closed the connection by the time of the rollback, that raises another error on top of the timeout.
    assert "TimeoutError" in "".join(traceback.format_exception(query.exception()))
    assert await FencedLock(server.url, "stock").holder() is None


async def test_pool_of_asyncpg_does_not_stay_on_the_old_primary(make_postgres: Callable[..., Postgres]) -> None:
    old, new = make_postgres(), make_postgres()
    old.follow(new)
    async with (
        Proxy(old, raw=True) as address,
        asyncpg.create_pool(via(old.url, address.port), min_size=0, target_session_attrs="read-write") as pool,
    ):
        with pytest.raises(asyncpg.TargetServerAttributeNotMatched):
            await pool.execute("CREATE TABLE stock AS SELECT 5")
        address.upstream = new
        await pool.execute("CREATE TABLE stock AS SELECT 5")
    assert execute(new.url, "TABLE stock") == [(5,)]


@pytest.fixture
def one_old_row(postgres: str) -> dict[str, str]:
    """Create a fence table with an old and a recent row, and return the replacement for the guide's address."""
    execute(postgres, fence_table_sql())
    execute(postgres, "INSERT INTO aioelect_fence VALUES ('old', 1, now() - interval '8 days'), ('recent', 1, now())")
    return {"://localhost/app": postgres.removeprefix("postgresql")}


async def test_psycopg_pool_prunes_after_the_server_has_ended_its_connections(
    one_old_row: dict[str, str], postgres: str
) -> None:
    async with load_settings("tcp_user_timeout", one_old_row).pool as pool:
        await pool.wait()
        end_sessions(postgres)
        assert await PostgresGuard(pool).prune() == 1
        assert execute(postgres, "SELECT resource FROM aioelect_fence") == [("recent",)]


def test_psycopg_engine_prunes_after_the_server_has_ended_its_connections(
    one_old_row: dict[str, str], postgres: str
) -> None:
    engine = load_settings("tcp_user_timeout", one_old_row).engine
    engine.connect().close()
    end_sessions(postgres)
    assert blocking.PostgresGuard(sessionmaker(engine)).prune() == 1
    assert execute(postgres, "SELECT resource FROM aioelect_fence") == [("recent",)]
    engine.dispose()


async def test_asyncpg_engine_prunes_after_the_server_has_ended_its_connections(
    one_old_row: dict[str, str], postgres: str
) -> None:
    engine = load_settings('"command_timeout"', one_old_row).engine
    connection = await engine.connect()
    await connection.close()
    await asyncio.to_thread(end_sessions, postgres)
    assert await PostgresGuard(engine).prune() == 1
    assert execute(postgres, "SELECT resource FROM aioelect_fence") == [("recent",)]
    await engine.dispose()
