"""The queue of waiters, and bursts. Each store object acts as a separate process."""

import asyncio
import secrets
import sqlite3
import time
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aioelect import FencedLock, Semaphore
from aioelect.stores import SqliteStore
from aioelect.stores._sqlite import locks
from aioelect.stores.abc import Claim, Granted, Held, Locking
from support import claims
from support.wait import eventually

TIMEOUT = 30
LONG = 600  # a ttl that no test waits for


class CountingStore(SqliteStore):
    """Counts the replies to acquisition requests by type, for both locks and semaphores."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.replies: Counter[type] = Counter()
        self._count(self)

    def any_permit(self, permits: int) -> Locking:
        locking = super().any_permit(permits)
        self._count(locking)
        return locking

    def _count(self, locking: Any) -> None:
        acquire = locking.acquire

        async def counted(claim: Claim, **options: Any) -> object:
            reply = await acquire(claim, **options)
            self.replies[type(reply)] += 1
            return reply

        locking.acquire = counted


new_claim = partial(claims.new_claim, name="stock", ttl=LONG)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names whose rows have been read by stores that are created afterwards."""
    reads: list[str] = []
    read_rows = locks.read_rows

    def counted(file: Any, names: list[str]) -> object:
        reads.extend(names)
        return read_rows(file, names)

    monkeypatch.setattr(locks, "read_rows", counted)
    return reads


@pytest.fixture
def long_reservations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a reservation outlast any pause of a busy machine."""
    monkeypatch.setattr(locks, "RESERVATION", TIMEOUT)


@pytest.mark.usefixtures("long_reservations")
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
async def test_waiters_are_served_in_order(store: SqliteStore, path: Path, kind: str) -> None:
    served = []

    def new_lock(store: SqliteStore, identity: str) -> FencedLock | Semaphore:
        if kind == "lock":
            return FencedLock(store, "a", ttl=LONG, identity=identity)
        return Semaphore(store, "a", permits=1, ttl=LONG, identity=identity)

    async def wait(identity: str) -> None:
        async with new_lock(SqliteStore(path), identity):
            served.append(identity)

    async def is_queued(identity: str) -> bool:
        return identity in await store.waiters("a", timeout=TIMEOUT)

    identities = list("fbdace")
    async with asyncio.TaskGroup() as group, new_lock(store, "holder"):
        for identity in identities:
            group.create_task(wait(identity))
            await eventually(partial(is_queued, identity), TIMEOUT)
        assert await store.waiters("a", timeout=TIMEOUT) == identities
    assert served == identities
    assert await store.waiters("a", timeout=TIMEOUT) == []


async def test_waiter_sends_no_requests_until_the_lock_is_released(store: SqliteStore, path: Path) -> None:
    waiting = CountingStore(path)
    async with FencedLock(store, "stock", ttl=LONG) as term:
        acquiring = asyncio.create_task(FencedLock(waiting, "stock", ttl=LONG).acquire())
        await eventually(waiting.replies.total, TIMEOUT)
        await term.renew()
    await (await acquiring).release()
    assert waiting.replies == {Held: 1, Granted: 1}


async def test_waiter_for_a_semaphore_is_listed_for_each_of_its_permits(store: SqliteStore) -> None:
    for identity in "first", "second", "waiter":
        await store.any_permit(2).acquire(new_claim()._replace(identity=identity), queue=True, timeout=TIMEOUT)
    names = "stock", "stock#0", "stock#1", "stock#2"
    assert [await store.waiters(name, timeout=TIMEOUT) for name in names] == [["waiter"], ["waiter"], ["waiter"], []]


@pytest.mark.usefixtures("long_reservations")
async def test_released_lock_is_reserved_for_the_first_waiter(store: SqliteStore) -> None:
    holder, first, second = new_claim(), new_claim(), new_claim()
    for claim in holder, first, second:
        await store.acquire(claim, queue=True, timeout=TIMEOUT)
    await store.release(holder, timeout=TIMEOUT)
    assert isinstance(await store.acquire(new_claim(), queue=False, timeout=TIMEOUT), Held)
    assert isinstance(await store.acquire(second, queue=True, timeout=TIMEOUT), Held)
    assert isinstance(await store.acquire(first, queue=True, timeout=TIMEOUT), Granted)


async def test_late_release_does_not_disturb_a_successor_with_the_same_waiter_id(store: SqliteStore) -> None:
    first, other = new_claim(), new_claim()
    successor = first._replace(owner=secrets.token_hex(16), identity="successor")
    await store.acquire(first, queue=True, timeout=TIMEOUT)
    await store.release(first, timeout=TIMEOUT)
    for claim in other, successor:
        await store.acquire(claim, queue=True, timeout=TIMEOUT)
    assert not await store.release(first, timeout=TIMEOUT)
    assert await store.waiters("stock", timeout=TIMEOUT) == ["successor"]
    await store.release(other, timeout=TIMEOUT)
    assert isinstance(await store.acquire(successor, queue=True, timeout=TIMEOUT), Granted)
    assert not await store.release(first, timeout=TIMEOUT)
    assert await store.renew(successor, timeout=TIMEOUT)


async def test_late_release_does_not_extend_min_hold(store: SqliteStore) -> None:
    await store.acquire(claim := new_claim(), queue=False, timeout=TIMEOUT)
    assert await store.release(claim, hold_for=100, timeout=TIMEOUT)
    await store.release(claim, hold_for=LONG, timeout=TIMEOUT)
    holder = await store.holder("stock", timeout=TIMEOUT)
    assert holder and holder.remaining and holder.remaining <= 100


async def test_waiter_that_has_crashed_does_not_fail_a_single_attempt(store: SqliteStore) -> None:
    granted = await store.acquire(new_claim(), queue=True, timeout=TIMEOUT)
    await store.acquire(new_claim(), queue=True, timeout=TIMEOUT)
    assert isinstance(granted, Granted) and await store.force_release("stock", granted.token or 0, timeout=TIMEOUT)
    assert isinstance(await store.acquire(new_claim(), queue=False, timeout=TIMEOUT), Granted)


async def test_crashed_waiter_is_skipped(store: SqliteStore, path: Path) -> None:
    waiting = CountingStore(path)
    async with FencedLock(store, "stock", ttl=LONG):
        await store.acquire(new_claim(), queue=True, timeout=TIMEOUT)
        acquiring = asyncio.create_task(FencedLock(waiting, "stock", ttl=LONG, wait=TIMEOUT).acquire())
        await eventually(waiting.replies.total, TIMEOUT)
    await (await asyncio.wait_for(acquiring, TIMEOUT / 2)).release()


async def test_queue_entries_of_crashed_waiters_expire(store: SqliteStore) -> None:
    async with FencedLock(store, "stock"):
        await asyncio.gather(*(store.acquire(new_claim(ttl=0.1), queue=True, timeout=TIMEOUT) for _ in range(10)))
        await asyncio.sleep(1.2)
        assert await store.waiters("stock", timeout=TIMEOUT) == []
    async with FencedLock(store, "stock", wait=0):
        pass


async def test_waiter_is_woken_when_min_hold_ends(store: SqliteStore, path: Path) -> None:
    waiting = CountingStore(path)
    async with FencedLock(store, "stock", ttl=LONG, min_hold=0.5):
        acquiring = asyncio.create_task(FencedLock(waiting, "stock", ttl=LONG).acquire())
        await eventually(waiting.replies.total, TIMEOUT)
    await (await asyncio.wait_for(acquiring, TIMEOUT)).release()


async def test_renewals_and_other_names_wake_no_watcher(store: SqliteStore, path: Path) -> None:
    observer: list[float] = []
    waiter: list[float] = []
    other = SqliteStore(path)
    async with FencedLock(other, "stock", ttl=LONG) as term:
        with store.watch("stock", observer.append), store.watch("stock", waiter.append, waiter="a" * 16):
            await eventually(lambda: waiter, TIMEOUT)
            async with FencedLock(other, "orders"):
                await term.renew()
            await eventually(lambda: len(waiter) == 2, TIMEOUT)
            assert observer == [0]
            assert min(waiter) > LONG / 2


async def test_permit_is_the_same_as_the_lock_with_its_number(store: SqliteStore) -> None:
    await store.acquire(new_claim(name="api#0"), queue=False, timeout=TIMEOUT)
    async with Semaphore(store, "api", permits=2) as term, FencedLock(store, "api"):
        assert term.permit == 1
        assert isinstance(await store.acquire(new_claim(name="api#1"), queue=False, timeout=TIMEOUT), Held)
        assert sorted(await store.names(timeout=TIMEOUT)) == ["api", "api#0", "api#1"]


async def test_semaphore_needs_few_requests_per_term(path: Path) -> None:
    stores = [CountingStore(path) for _ in range(3)]
    held: set[int] = set()

    async def work(store: SqliteStore) -> None:
        for _ in range(3):
            async with Semaphore(store, "api", permits=20, ttl=LONG) as term:
                assert term.permit in set(range(20)) - held
                held.add(term.permit)
                await asyncio.sleep(0.01)
                held.remove(term.permit)

    await asyncio.gather(*map(work, stores * 20))
    assert sum(store.replies.total() for store in stores) < 5 * 180


async def test_refusal_reads_the_rows_once(store: SqliteStore, reads: list[str]) -> None:
    await store.acquire(new_claim(), queue=True, timeout=TIMEOUT)
    reads.clear()
    assert isinstance(await store.acquire(new_claim(), queue=True, timeout=TIMEOUT), Held)
    assert reads == ["stock"]


async def test_release_does_not_read_the_rows(store: SqliteStore, reads: list[str]) -> None:
    for claim in (holder := new_claim()), new_claim():
        await store.acquire(claim, queue=True, timeout=TIMEOUT)
    reads.clear()
    assert await store.release(holder, timeout=TIMEOUT)
    assert reads == []


async def test_poll_reads_a_name_once_for_all_its_watchers(path: Path, reads: list[str]) -> None:
    store, hints = SqliteStore(path), list[float]()
    with store.watch("stock", hints.append), store.watch("stock", hints.append):
        await eventually(lambda: len(hints) == 2, TIMEOUT)
    assert reads == ["stock"]


async def test_many_watched_names_are_polled_less_often(path: Path, reads: list[str]) -> None:
    store = SqliteStore(path)
    await store.acquire(claim := new_claim(name="0"), queue=False, timeout=TIMEOUT)
    with ExitStack() as stack:
        for number in range(1000):
            stack.enter_context(store.watch(str(number), lambda _: None))
        began = time.monotonic()
        while reads.count("1") < 4:
            await store.renew(claim, timeout=TIMEOUT)
        assert time.monotonic() - began > 0.19  # the first pause is cut short, because the watches are new


async def test_free_permit_wakes_only_the_first_waiter_at_once(store: SqliteStore) -> None:
    semaphore, claims = store.any_permit(2), [new_claim() for _ in range(22)]
    granted, *_ = [await semaphore.acquire(claim, queue=True, timeout=TIMEOUT) for claim in claims]
    assert isinstance(granted, Granted) and await store.force_release("stock#0", granted.token or 0, timeout=TIMEOUT)
    hints: list[list[float]] = [[] for _ in claims[2:]]
    with ExitStack() as stack:
        for claim, received in zip(claims[2:], hints, strict=True):
            stack.enter_context(semaphore.watch("stock", received.append, waiter=claim.waiter))
        await eventually(lambda: all(hints), TIMEOUT)
    first, second, *_, last = (received[0] for received in hints)
    assert first == 0 < second < last - 0.2 < 1  # the others check in turn whether those ahead have crashed


async def test_many_crashed_waiters_of_a_semaphore_are_skipped(
    store: SqliteStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "RESERVATION", 0.01)
    waiting, semaphore = CountingStore(path), store.any_permit(2)
    granted, *_ = [await semaphore.acquire(new_claim(), queue=True, timeout=TIMEOUT) for _ in range(9)]
    acquiring = asyncio.create_task(Semaphore(waiting, "stock", permits=2, ttl=LONG).acquire())
    await eventually(waiting.replies.total, TIMEOUT)
    assert isinstance(granted, Granted) and await store.force_release("stock#0", granted.token or 0, timeout=TIMEOUT)
    await (await asyncio.wait_for(acquiring, TIMEOUT)).release()


async def test_renewal_overtakes_the_requests_ahead_of_it(store: SqliteStore, lock_file: Path) -> None:
    await store.acquire(holder := new_claim(), queue=False, timeout=TIMEOUT)
    requests = [store.acquire(new_claim(name=str(number)), queue=False, timeout=TIMEOUT) for number in range(50)]
    finished: list[asyncio.Task[object]] = []
    with closing(sqlite3.connect(lock_file)) as other:
        other.execute("BEGIN EXCLUSIVE")
        tasks = [asyncio.create_task(request) for request in (*requests, store.renew(holder, timeout=TIMEOUT))]
        for task in tasks:
            task.add_done_callback(finished.append)
        await asyncio.sleep(0)  # each task sends its request
    await asyncio.gather(*tasks)
    assert tasks[-1] in finished[:2]


@pytest.mark.full
async def test_burst_loses_no_lock(store: SqliteStore, path: Path) -> None:
    async def use(number: int) -> None:
        async with FencedLock(store, f"order:{number}", wait=150):
            pass

    async with FencedLock(store, "ours") as ours, FencedLock(SqliteStore(path), "theirs") as theirs:
        await asyncio.gather(*map(use, range(3000)))
        await ours.renew()
        await theirs.renew()
