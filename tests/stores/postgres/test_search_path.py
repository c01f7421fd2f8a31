"""Nothing that another role has planted in `public` runs with the privileges of the application."""

import asyncio
import re
from collections.abc import Callable
from pathlib import Path

import asyncpg
import pytest

import aioelect
from aioelect import FencedLock, Semaphore
from aioelect.fencing import PostgresGuard, PostgresSequence, fence_table_sql, fence_trigger_sql, token_sequence_sql
from aioelect.stores import AdvisoryStore, PostgresStore
from support.pgbouncer import pgbouncer
from support.postgres import Postgres, execute
from support.servers import free_port
from support.wait import eventually

TIMEOUT = 30
TRAP = "LANGUAGE plpgsql AS $$ BEGIN RAISE 'a planted function ran'; END $$"
BUILT_IN = """
    SELECT format('%%I(%%s) RETURNS %%s', proname, pg_get_function_arguments(oid), pg_get_function_result(oid))
    FROM pg_proc WHERE proname = ANY (%s) AND prokind = 'f'
        AND pg_get_function_arguments(oid) || pg_get_function_result(oid) !~ '"any"|internal|cstring'
"""


@pytest.fixture
def planted(make_postgres: Callable[..., Postgres]) -> str:
    """The URL of a database in which a trap hides each built-in function that our source code mentions."""
    url = make_postgres(version="postgresql-14").url
    package = Path(aioelect.__file__).parent
    files = [*package.glob("stores/_postgres/*.*"), *package.glob("fencing/**/*.py")]
    words = list({word for file in files for word in re.findall(r"\w+", file.read_text())})
    signatures = [signature for (signature,) in execute(url, BUILT_IN, words)]
    signatures += ["count(text) RETURNS bigint", "trap(numeric, int) RETURNS boolean"]
    statements = [f"CREATE FUNCTION public.{signature} {TRAP}" for signature in signatures]
    statements += [f"CREATE OPERATOR {sign} (FUNCTION = trap, LEFTARG = numeric, RIGHTARG = int)" for sign in "=*/-"]
    # An attacker needs argument types that match better. With this order, the test doesn't have to find them.
    execute(url, ";".join([*statements, "ALTER DATABASE postgres SET search_path = public, pg_catalog"]))
    return url


async def test_stores_run_no_planted_function(planted: str) -> None:
    store = PostgresStore(planted)
    for each in store, AdvisoryStore(planted):
        async with Semaphore(each, "s", permits=2, ttl=300) as term:
            await term.renew()
        await each.diagnose(timeout=TIMEOUT)
    execute(planted, ";".join(["DROP SCHEMA aioelect CASCADE", *store.ddl]))
    async with FencedLock(store, "a", ttl=300):
        waiter = asyncio.create_task(FencedLock(PostgresStore(planted), "a", ttl=300).acquire())
        await eventually(lambda: store.waiters("a", timeout=TIMEOUT), TIMEOUT)
        assert await store.names(timeout=TIMEOUT) == ["a"]
    await (await waiter).release()


async def test_choice_between_hosts_runs_no_planted_function(planted: str) -> None:
    url = planted.replace("@", f"@127.0.0.1:{free_port()},")
    assert await PostgresStore(url).holder("a", timeout=TIMEOUT) is None


async def test_guards_run_no_planted_function(planted: str) -> None:
    table = "CREATE TABLE stock AS SELECT 5 AS fence_token;"
    execute(planted, table + fence_table_sql() + token_sequence_sql() + fence_trigger_sql("stock"))
    connection = await asyncpg.connect(planted)
    await PostgresGuard(connection).admit("stock", await PostgresSequence(connection)("stock"))
    await PostgresGuard(connection).prune()
    with pytest.raises(asyncpg.PostgresError, match="older than 5"):
        await connection.execute("UPDATE stock SET fence_token = 4")
    await connection.close()


async def test_session_of_a_pooler_keeps_its_search_path(postgres: str) -> None:
    with pgbouncer(postgres, 1) as url:
        async with FencedLock(PostgresStore(url), "a", ttl=300) as term:
            await term.renew()
        assert execute(url, "SHOW search_path") == execute(postgres, "SHOW search_path")
