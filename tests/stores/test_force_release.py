"""The contract of `ForceReleaseStore` in detail. `test_contract.py` checks the basic behaviour on every store."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from redis.asyncio import Redis

from aioelect import FencedLock, LeaseLost, Semaphore
from aioelect.stores import MemoryStore, RedisStore, SqliteStore
from aioelect.stores.abc import ForceReleaseStore, Granted, Held
from support.claims import new_claim

TIMEOUT = 10
LONG = 600  # a ttl that no test waits for


@pytest.fixture(params=["memory", "sqlite", "redis"])
async def store(request: pytest.FixtureRequest, redis: Redis, tmp_path: Path) -> AsyncIterator[ForceReleaseStore]:
    stores: dict[str, ForceReleaseStore] = {
        "memory": MemoryStore(),
        "sqlite": SqliteStore(tmp_path / "locks.db"),
        "redis": RedisStore(redis),
    }
    store = stores[request.param]
    yield store
    await store.aclose()


async def test_holder_loses_its_lock(store: ForceReleaseStore) -> None:
    with pytest.raises(LeaseLost):
        async with FencedLock(store, "a", ttl=LONG) as term:
            assert await store.force_release("a", term.token, timeout=TIMEOUT)
            await term.renew()


async def test_token_of_an_earlier_holder_releases_nothing(store: ForceReleaseStore) -> None:
    async with FencedLock(store, "a", ttl=LONG) as earlier:
        pass
    assert not await store.force_release("a", earlier.token, timeout=TIMEOUT)
    async with FencedLock(store, "a", ttl=LONG) as term:
        assert not await store.force_release("a", earlier.token, timeout=TIMEOUT)
        await term.renew()


async def test_reservation_is_not_released(store: ForceReleaseStore) -> None:
    granted = await store.acquire(holder := new_claim(), queue=False, timeout=TIMEOUT)
    assert isinstance(granted, Granted) and granted.token
    await store.acquire(new_claim(), queue=True, timeout=TIMEOUT)
    await store.release(holder, timeout=TIMEOUT)
    # After the release of a lock that was granted without contention, Redis reserves it only at the next request.
    assert isinstance(await store.acquire(new_claim(), queue=True, timeout=TIMEOUT), Held)
    assert not await store.force_release("a", granted.token, timeout=TIMEOUT)


@pytest.mark.parametrize("name", ["a", "a#0"], ids=["lock", "permit"])
async def test_waiter_does_not_wait_for_the_ttl(store: ForceReleaseStore, name: str) -> None:
    granted = await store.acquire(new_claim()._replace(name=name), queue=False, timeout=TIMEOUT)
    assert isinstance(granted, Granted) and granted.token
    lock = FencedLock(store, "a", ttl=LONG) if name == "a" else Semaphore(store, "a", permits=1, ttl=LONG)
    waiter = asyncio.create_task(lock.acquire())
    await asyncio.sleep(0.3)  # on a slow machine it may not be waiting yet, and the test passes trivially
    assert await store.force_release(name, granted.token, timeout=TIMEOUT)
    term = await asyncio.wait_for(waiter, 30)
    assert term.token > granted.token
    await term.release()
