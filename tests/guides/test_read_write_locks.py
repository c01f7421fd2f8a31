"""What docs/guides/read-write-locks.md says about its catalogue, about guards, and about its rare cases."""

import asyncio
from contextlib import suppress

import asyncpg
import pytest
from redis.asyncio import Redis

from aioelect import FencedLock, NotAcquired, ReadWriteLock, StaleToken, Term
from aioelect.fencing import PostgresGuard, RedisGuard, fence_table_sql
from aioelect.stores import RedisStore
from aioelect.testing import MemoryStore, virtual_time
from support.guides import load_block
from support.redis_locks import LONG, TIMEOUT, ask, cycle, key, new_claim
from support.servers import Server
from support.wait import eventually


async def test_burst_of_baskets_that_waits_for_an_import_gets_its_prices(server: Server) -> None:
    guide = load_block("read-write-locks.md", "total", {"redis://localhost": server.url, "wait=5": "wait=40"})
    async with guide.redis:
        await guide.import_prices({"tea": 4, "cake": 3})
        async with guide.catalog.write() as term:
            await guide.guard.set(term, "price:tea", 40)
            totals = asyncio.gather(*(guide.total(["tea", "cake"]) for _ in range(300)), return_exceptions=True)
            await eventually(lambda: server.call("EXISTS", key("catalog", ":queue")), TIMEOUT)
            await guide.guard.set(term, "price:cake", 30)
        assert set(await totals) == {70}


async def test_guarded_readers_take_turns_on_postgres(postgres: str) -> None:
    catalog = ReadWriteLock(MemoryStore(), "catalog", ttl=LONG)

    async def read(term: Term) -> None:
        async with guard.transaction(term):
            pass

    async with asyncpg.create_pool(postgres, min_size=3) as pool, catalog.read() as first, catalog.read() as second:
        await pool.execute(fence_table_sql())
        guard = PostgresGuard(pool)
        await read(first)
        async with guard.transaction(first):
            waiting = asyncio.create_task(read(second))
            await eventually(lambda: pool.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"), TIMEOUT)
            assert not waiting.done()
        await waiting


async def test_guard_accepts_the_writes_of_readers_in_any_order(redis: Redis) -> None:
    catalog, guard = ReadWriteLock(redis, "catalog"), RedisGuard(redis)
    async with catalog.read() as first, catalog.read() as second:
        await guard.set(second, "price", 2)
        await guard.set(first, "price", 1)
    assert await redis.get("price") == b"1"


async def test_guarded_read_rejects_a_later_writer_with_its_own_tokens(redis: Redis) -> None:
    guard = RedisGuard(redis)
    async with ReadWriteLock(redis, "catalog").read() as term:
        await guard.get(term, "price")
    with pytest.raises(StaleToken):
        async with FencedLock(redis, "catalog", tokens=lambda _: asyncio.sleep(0, 1000)) as term:
            await guard.set(term, "price", 1)


@virtual_time
@pytest.mark.parametrize("starts_next", ["inside the block", "after the block"])
async def test_chain_of_reads_starves_a_writer_only_if_they_are_nested(starts_next: str) -> None:
    store, has_written = MemoryStore(), False
    catalog, end = ReadWriteLock(store, "catalog"), asyncio.get_running_loop().time() + 100

    async def read() -> None:
        if asyncio.get_running_loop().time() > end:
            return
        async with catalog.read():
            await asyncio.sleep(1)
            if starts_next == "inside the block":
                group.create_task(read())
            await asyncio.sleep(1)
        if starts_next == "after the block":
            group.create_task(read())

    async with asyncio.TaskGroup() as group:
        group.create_task(read())
        await asyncio.sleep(0.5)
        with suppress(NotAcquired):
            async with FencedLock(store, "catalog", wait=60):
                has_written = True
    assert has_written == (starts_next == "after the block")


async def test_reader_gets_an_old_token_after_a_return_to_old_data(server: Server, redis: Redis, name: str) -> None:
    store, reader = RedisStore(redis), new_claim(name)._replace(shared=True)
    await ask(store, reader)
    snapshot = {each: server.call("DUMP", each) for each in server.call("KEYS", key(name, "*"))}
    await store.release(reader, timeout=TIMEOUT)
    last_writer = await cycle(store, name)
    for each, value in snapshot.items():
        server.call("RESTORE", each, LONG * 1000, value, "REPLACE")
    async with ReadWriteLock(store, name).read() as term:
        assert term.token < last_writer
