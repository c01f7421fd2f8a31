"""Acquiring and leaving a lock, a lease and a semaphore."""

import asyncio
import gc
import pickle
import weakref
from collections.abc import AsyncGenerator
from datetime import timedelta
from typing import Any

import pytest
import redis

from aioelect import (
    ConfigurationError,
    FencedLock,
    Lease,
    LeaseLost,
    NotAcquired,
    NotHeld,
    Semaphore,
    StoreRejected,
    StoreUnavailable,
    aclose,
    events,
)
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.virtual import forever, is_held, stopwatch


@pytest.mark.parametrize(
    ("argument", "value"),
    [
        *[("ttl", value) for value in (0.01, 1e9, float("nan"), "15", True, timedelta(0))],
        *[("name", value) for value in ("", "a{b}", "a\n", "ä" * 101, "\ud800", 7)],
        *[("store", value) for value in (redis.Redis(), "http://:secret@host")],
        ("wait", -1),
        ("min_hold", 16),
        ("identity", ""),
        ("prefix", "staging"),
        ("tokens", 1),
        ("listeners", print),
        ("listeners", [forever]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_bad_argument(argument: str, value: object) -> None:
    arguments: dict[str, Any] = {"store": MemoryStore(), "name": "a", argument: value}
    with pytest.raises(ConfigurationError, match=f"^{argument}") as caught:
        FencedLock(**arguments)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("same_process", [True, False])
@pytest.mark.parametrize("wait", [0, 40])
@virtual_time
async def test_not_acquired(same_process: bool, wait: float) -> None:
    store, elapsed = MemoryStore(), stopwatch()
    async with FencedLock(store, "a", identity="pod-1"):
        with pytest.raises(NotAcquired, match="pod-1") as caught:
            await FencedLock(store if same_process else Faults(store), "a", wait=wait).acquire()
    assert elapsed() == wait
    assert pickle.loads(pickle.dumps(caught.value)).holder == "pod-1"


@pytest.mark.parametrize("wait", [0, 1, 5])
@virtual_time
async def test_outage_is_not_contention(wait: float) -> None:
    faults = Faults(MemoryStore())
    faults.partition()
    lock = FencedLock(faults, "a", wait=wait)
    errors = await asyncio.gather(*(lock.acquire() for _ in range(3)), return_exceptions=True)
    assert [type(error) for error in errors] == [StoreUnavailable] * 3


@virtual_time
async def test_refusal_is_not_retried() -> None:
    faults = Faults(MemoryStore())
    faults.fail_next(error=StoreRejected("wrong password"))
    with pytest.raises(StoreRejected):
        await FencedLock(faults, "a").acquire()


@virtual_time
async def test_one_try_survives_a_stale_connection() -> None:
    faults = Faults(MemoryStore())
    faults.fail_next()
    assert await Lease(faults, "a").try_acquire()


@virtual_time
async def test_lost_reply_is_no_refusal() -> None:
    faults = Faults(MemoryStore())
    faults.drop_replies(1)
    async with FencedLock(faults, "a", wait=5) as term:
        assert term.token == 1


@virtual_time
async def test_failed_acquisition_is_undone() -> None:
    faults = Faults(store := MemoryStore())
    faults.drop_replies(request="acquire")
    with pytest.raises(StoreUnavailable):
        await FencedLock(faults, "a", wait=1).acquire()
    assert not await is_held(store)


@virtual_time
async def test_late_grant_starts_no_work() -> None:
    faults = Faults(MemoryStore())
    faults.delay(0, 0.85)
    with pytest.raises(StoreUnavailable, match="raise the ttl"):
        await FencedLock(faults, "a", ttl=1, wait=3).acquire()


@virtual_time
async def test_four_terms_in_a_row() -> None:
    store, order = MemoryStore(), []

    async def hold(process: Faults, label: str) -> None:
        async with FencedLock(process, "a"):
            order.append(label)
            await asyncio.sleep(1)

    busy = Faults(store)
    await asyncio.gather(*(hold(busy, label) for label in "123456"), hold(Faults(store), "x"))
    assert "".join(order) == "1234x56"


@virtual_time
async def test_min_hold() -> None:
    store, elapsed = MemoryStore(), stopwatch()
    async with FencedLock(store, "a", min_hold=5):
        await asyncio.sleep(1)
    assert elapsed() == 1
    async with FencedLock(store, "a"):
        assert elapsed() == 5


@virtual_time
async def test_own_tokens() -> None:
    async def tokens(name: str) -> int:
        await asyncio.sleep(1 if name == "a" else 13)
        return 33

    store = MemoryStore()
    async with FencedLock(store, "a", tokens=tokens) as term:
        assert term.token == 33
    with pytest.raises(StoreUnavailable, match="token source"):
        await FencedLock(store, "slow", tokens=tokens).acquire()
    assert not await is_held(store, "slow")


@virtual_time
async def test_lease_is_not_renewed() -> None:
    lease = Lease(MemoryStore(), "a", ttl=10)
    term = await lease.try_acquire()
    assert term
    await asyncio.sleep(7)
    await term.renew()
    await asyncio.sleep(7)
    assert term.remaining() and await lease.try_acquire() is None
    await asyncio.sleep(2)
    assert not term.is_valid
    await asyncio.sleep(2)
    assert await lease.try_acquire()  # the lost term has left the local queue


@virtual_time
async def test_decorator() -> None:
    lock, elapsed = FencedLock(MemoryStore(), lambda order: f"order:{order}"), stopwatch()

    @lock
    async def pay(order: int) -> float:
        await asyncio.sleep(1)
        return elapsed()

    assert list(await asyncio.gather(pay(1), pay(1), pay(2))) == [1, 2, 1]
    with pytest.raises(ConfigurationError, match="decorator"):
        await lock.acquire()


@virtual_time
async def test_not_reentrant() -> None:
    lock = FencedLock(store := MemoryStore(), "a")
    async with lock as term:
        for again in lock, FencedLock(store, "a"):
            with pytest.raises(ConfigurationError, match="already holds"):
                await again.__aenter__()
        term.check()


@virtual_time
async def test_stranger_releases_nothing() -> None:
    lock = FencedLock(store := MemoryStore(), "a")
    async with lock as term:
        with pytest.raises(ConfigurationError, match=r"acquire\(\)"):
            await asyncio.create_task(lock.__aexit__(None, None, None))
        with pytest.raises(ConfigurationError, match=r"resign\(\)"):
            await asyncio.create_task(term.release())
        with pytest.raises(ConfigurationError, match="event loop"):
            await asyncio.to_thread(term.resign)
        assert await is_held(store)


@virtual_time
async def test_entered_by_a_task_that_ends() -> None:
    lock = FencedLock(store := MemoryStore(), "a")
    await asyncio.create_task(lock.__aenter__())
    await asyncio.sleep(100)
    assert await is_held(store)
    await lock.__aexit__(None, None, None)
    assert not await is_held(store)


@virtual_time
async def test_abandoned_generators() -> None:
    limit = Semaphore(store := MemoryStore(), "a", permits=3)

    async def stream() -> AsyncGenerator[None, None]:
        async with limit:
            yield

    async def hang_up() -> None:
        await anext(stream())

    await hang_up()
    await asyncio.sleep(1)
    assert not await store.names(timeout=1)
    async with limit as term:
        await asyncio.gather(hang_up(), hang_up())
        await asyncio.sleep(1)
        term.check()
    await asyncio.sleep(1)
    assert not await store.names(timeout=1)


@virtual_time
async def test_permits_entered_by_tasks_that_end() -> None:
    limit = Semaphore(store := MemoryStore(), "a", permits=3)
    await asyncio.gather(limit.__aenter__(), limit.__aenter__())
    for still_held in 2, 0:  # the first exit could mean either
        await limit.__aexit__(None, None, None)
        await asyncio.sleep(1)
        assert len(await store.names(timeout=1)) == still_held


@virtual_time
async def test_early_release() -> None:
    async with FencedLock(store := MemoryStore(), "a") as term:
        assert await term.release() and await term.release()
        assert not await is_held(store)
        with pytest.raises(NotHeld):
            term.check()


@virtual_time
async def test_release_takes_two_seconds_at_most() -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    async with FencedLock(faults, "a"):
        faults.partition()
    assert elapsed() == 2


@virtual_time
async def test_lost_reply_to_release_is_no_loss() -> None:
    async with FencedLock(faults := Faults(MemoryStore()), "a"):
        faults.drop_replies(1)


@virtual_time
async def test_release_finds_the_lock_gone(caplog: pytest.LogCaptureFixture) -> None:
    faults, seen = Faults(MemoryStore()), list[events.Event]()
    with pytest.raises(LeaseLost):
        async with FencedLock(faults, "a", listeners=[seen.append]) as term:
            faults.fail_next(request="renew")
            await faults.lose(term)
    assert isinstance(seen[-1], events.Ended) and seen[-1].already_lost
    assert "already gone" in caplog.text


@pytest.mark.parametrize("then", ["release", "aclose"])
@virtual_time
async def test_cancelled_release_keeps_its_retries(then: str) -> None:
    faults = Faults(store := MemoryStore())
    term = await FencedLock(faults, "a").acquire()
    faults.fail_next(2)
    releasing = asyncio.create_task(term.release())
    await asyncio.sleep(0.001)
    releasing.cancel()
    await (term.release() if then == "release" else aclose(faults))
    assert not await is_held(store)


@virtual_time
async def test_raising_listener(caplog: pytest.LogCaptureFixture) -> None:
    async with FencedLock(MemoryStore(), "a", listeners=[lambda _: 1 / 0]):
        await asyncio.sleep(30)
    assert "ZeroDivisionError" in caplog.text


@virtual_time
async def test_nothing_stays_in_memory() -> None:
    async with FencedLock(store := MemoryStore(), "a") as term:
        await asyncio.sleep(30)
    references = weakref.ref(term), weakref.ref(store)
    del term, store
    await asyncio.sleep(1)
    gc.collect()
    assert [reference() for reference in references] == [None, None]


def test_successive_loops() -> None:
    @virtual_time
    @FencedLock(MemoryStore(), "a")
    async def use() -> None:
        await asyncio.sleep(30)

    use()
    use()


@virtual_time
async def test_semaphore_uses_all_permits_and_no_more() -> None:
    store, busy, elapsed = MemoryStore(), set[int](), stopwatch()

    async def call(limit: Semaphore) -> None:
        async with limit as term:
            assert term.permit in {0, 1, 2} - busy
            busy.add(term.permit)
            await asyncio.sleep(20)
            busy.remove(term.permit)

    await asyncio.gather(*map(call, [Semaphore(Faults(store), "a", permits=3) for _ in range(3)] * 10))
    assert 200 <= elapsed() < 205


@virtual_time
async def test_semaphore_undoes_a_lost_reply() -> None:
    faults = Faults(store := MemoryStore())
    faults.drop_replies(request="acquire")
    with pytest.raises(StoreUnavailable):
        await Semaphore(faults, "a", permits=3, wait=5).acquire()
    assert not await store.names(timeout=1)
