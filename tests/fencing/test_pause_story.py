"""A late write by a paused holder, which a lock alone cannot prevent. The test uses real processes and PostgreSQL.

Process A holds token 33, and is paused after its last check until its lock has expired. Process B then acquires token
34 and writes 95. Finally, A resumes and tries to write 120.
"""

import pytest

from support.postgres import execute
from support.processes import Child
from support.servers import Server

POD = """
import asyncio, signal
import asyncpg
from redis.asyncio import Redis
from aioelect import AioelectError, FencedLock
from aioelect.fencing import PostgresGuard, PostgresSequence

redis_url, database, form, pod = sys.argv[1:]
qty, ttl = {"A": (120, 4), "B": (95, 60)}[pod]

def last_check(term):
    term.check()
    emit(token=term.token)
    if pod == "A":
        os.kill(os.getpid(), signal.SIGSTOP)

async def write(pool, term):
    guard = PostgresGuard(pool)
    if form == "transaction":
        async with guard.transaction(term, timeout=ttl + 2) as connection:
            last_check(term)
            await connection.execute("UPDATE stock SET qty = $1", qty)
    elif form == "update":
        last_check(term)
        await guard.update(term, "stock", {"sku": "a"}, {"qty": qty})
    else:
        last_check(term)
        await pool.execute("UPDATE stock SET qty = $1", qty)

async def main():
    async with asyncpg.create_pool(database, min_size=1) as pool:
        # No `async with`, whose cancellation might win the race against the late write.
        term = await FencedLock(Redis.from_url(redis_url), "stock", ttl=ttl, tokens=PostgresSequence(pool)).acquire()
        try:
            await write(pool, term)
            emit(outcome="written")
        except AioelectError as error:
            emit(outcome=type(error).__name__)

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("form", "outcome", "qty"),
    [("unfenced", "written", 120), ("update", "StaleToken", 95), ("transaction", "LeaseLost", 95)],
)
def test_late_write_of_a_frozen_holder_succeeds_only_without_a_guard(
    server: Server, stocked: str, form: str, outcome: str, qty: int
) -> None:
    execute(stocked, "ALTER SEQUENCE aioelect_token RESTART WITH 33")
    with Child(POD, [server.url, stocked, form, "A"]) as a:
        a.expect_sync(40, token=33)
        with Child(POD, [server.url, stocked, form, "B"]) as b:
            b.expect_sync(40, token=34)
            b.expect_sync(40, outcome="written")
        a.resume()
        a.expect_sync(40, outcome=outcome)
    assert execute(stocked, "SELECT qty FROM stock") == [(qty,)]
