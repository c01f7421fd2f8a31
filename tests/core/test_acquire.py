"""Acquiring a lock: its attempts, the queue within a process, token sources, and the optional parts of a grant."""

import asyncio
from collections import Counter
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import pytest

from aioelect import (
    ConfigurationError,
    FencedLock,
    Lease,
    LeaseLost,
    NotAcquired,
    Semaphore,
    StoreRejected,
    StoreUnavailable,
    UsageError,
)
from aioelect.stores.abc import Claim, Granted, Held, Hint, Shard
from aioelect.testing import Faults, MemoryStore, pause, virtual_time
from support.virtual import forever, ignore_cancellation, is_held, stopwatch

locks_and_semaphores = pytest.mark.parametrize(
    "kind", [FencedLock, partial(Semaphore, permits=1)], ids=["lock", "semaphore"]
)


class ScriptedStore(MemoryStore):
    """Responds to every `acquire` with `response` if that is set, and counts the requests."""

    def __init__(self, response: Granted | Held | None = None) -> None:
        super().__init__()
        self.response = response
        self.requests = Counter[str]()

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        self.requests["acquire"] += 1
        if isinstance(self.response, Held):
            return self.response
        actual = await super().acquire(claim, queue=queue, timeout=timeout)
        return self.response or actual

    async def release(self, claim: Claim, *, keep_place: bool = False, hold_for: float = 0.0, timeout: float) -> bool:
        self.requests["release"] += 1
        return await super().release(claim, keep_place=keep_place, hold_for=hold_for, timeout=timeout)


async def hold(lock: FencedLock | Semaphore, seconds: float) -> None:
    async with lock:
        await asyncio.sleep(seconds)


# Waiting


@virtual_time
async def test_block_gives_up_after_its_wait() -> None:
    store, elapsed = MemoryStore(), stopwatch()
    await Lease(Faults(store), "a").acquire()
    with pytest.raises(NotAcquired) as caught:
        await hold(FencedLock(store, "a", wait=3), 0)
    assert (elapsed(), caught.value.name) == (3, "a")


@virtual_time
async def test_unsuccessful_try_acquire_sends_only_one_request() -> None:
    store = ScriptedStore()
    await Lease(Faults(store), "a").acquire()
    store.requests.clear()
    assert await FencedLock(store, "a").try_acquire() is None
    assert store.requests == {"acquire": 1}


@locks_and_semaphores
@virtual_time
async def test_waiter_that_gives_up_leaves_the_queue_of_the_store(kind: type[FencedLock]) -> None:
    store = MemoryStore()
    await kind(Faults(store), "a").acquire()
    with pytest.raises(NotAcquired):
        await kind(store, "a", wait=1).acquire()
    assert not await store.waiters("a", timeout=1)


@locks_and_semaphores
@virtual_time
async def test_waiter_acquires_a_released_lock_at_once_without_polling(kind: type[FencedLock]) -> None:
    store, elapsed = ScriptedStore(), stopwatch()
    await asyncio.gather(hold(kind(Faults(store), "a"), 33), hold(kind(Faults(store), "a"), 0))
    assert elapsed() == 33
    assert store.requests["acquire"] < 10


@locks_and_semaphores
@virtual_time
async def test_waiter_that_misses_the_notification_tries_again_after_its_own_ttl(kind: type[FencedLock]) -> None:
    class NoNotifications(MemoryStore):
        def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
            return nullcontext()

    store, elapsed = NoNotifications(), stopwatch()
    await asyncio.gather(hold(kind(Faults(store), "a", ttl=600), 1), hold(kind(Faults(store), "a"), 0))
    assert elapsed() == 15


@locks_and_semaphores
@pytest.mark.parametrize("tasks", [1, 2, 3])
@virtual_time
async def test_process_keeps_its_turn_only_while_it_has_waiting_tasks(kind: type[FencedLock], tasks: int) -> None:
    store, elapsed = MemoryStore(), stopwatch()
    busy = kind(Faults(store), "a")
    holding = asyncio.gather(*(hold(busy, 1) for _ in range(tasks)))
    await asyncio.sleep(0.5)
    async with kind(store, "a"):
        assert elapsed() == tasks
    await holding


@virtual_time
async def test_task_in_the_local_queue_gets_the_error_of_the_task_ahead_of_it() -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    faults.fail_next(1000)
    ahead = asyncio.create_task(FencedLock(faults, "a").acquire())
    await asyncio.sleep(0.1)
    with pytest.raises(StoreUnavailable, match="simulated") as caught:
        await FencedLock(faults, "a", wait=1).acquire()
    assert (elapsed(), caught.value.name, caught.value.reason) == (1.1, "a", "connection")
    ahead.cancel()


@virtual_time
async def test_backoff_does_not_extend_the_wait() -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    faults.fail_next(1000, request="acquire")
    with pytest.raises(StoreUnavailable) as caught:
        await FencedLock(faults, "a", wait=30).acquire()
    assert (elapsed(), caught.value.name) == (30, "a")


@virtual_time
async def test_waiter_notices_the_end_of_a_long_outage_within_five_seconds() -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    faults.fail_next(10_000)
    asyncio.get_running_loop().call_later(6000, faults.heal)  # so many doublings of a delay would overflow
    await FencedLock(faults, "a", ttl=600).acquire()
    assert elapsed() <= 6005


# Semaphores


@virtual_time
async def test_try_acquire_finds_the_last_free_permit() -> None:
    store = MemoryStore()
    terms = [await Semaphore(Faults(store), "a", permits=8).try_acquire() for _ in range(8)]
    assert {term.permit for term in terms if term} == set(range(8))


@pytest.mark.parametrize("ttls", [(5000, 9000), (9000, 5000)])
@virtual_time
async def test_waiter_sleeps_until_the_first_permit_expires(ttls: tuple[int, int]) -> None:
    crashed, elapsed = Faults(store := MemoryStore()), stopwatch()
    terms = [await Semaphore(crashed, "a", permits=count, ttl=ttl).acquire() for count, ttl in enumerate(ttls, 1)]
    crashed.partition()
    async with Semaphore(Faults(store), "a", permits=2, ttl=9000):
        assert elapsed() == 5000 and sum(term.is_valid for term in terms) == 1


@virtual_time
async def test_semaphores_with_different_names_share_no_permits() -> None:
    store = MemoryStore()
    async with Semaphore(store, "a", permits=1):
        assert await Semaphore(store, "b", permits=1).try_acquire()


@virtual_time
async def test_waiter_that_gets_a_permit_stops_waiting_for_the_other_permits() -> None:
    store = MemoryStore()
    first, *_ = [await Semaphore(Faults(store), "a", permits=3).acquire() for _ in range(3)]
    waiting = asyncio.create_task(Semaphore(store, "a", permits=3).acquire())
    await asyncio.sleep(1)
    await first.release()
    await waiting
    assert not await store.waiters("a", timeout=1)


@virtual_time
async def test_task_cannot_enter_the_same_semaphore_object_twice() -> None:
    limit = Semaphore(MemoryStore(), "a", permits=2)
    async with limit:
        with pytest.raises(UsageError, match="not reentrant"):
            await limit.__aenter__()


# Token sources


@pytest.mark.parametrize("token", [1, 2**63 - 1])
@virtual_time
async def test_token_source_may_return_any_positive_64_bit_integer(token: int) -> None:
    async with FencedLock(MemoryStore(), "a", tokens=lambda _: asyncio.sleep(0, token)) as term:
        assert term.token == token


@pytest.mark.parametrize("token", [0, 2**63])
@virtual_time
async def test_token_that_is_out_of_range_is_rejected(token: int) -> None:
    store = MemoryStore()
    with pytest.raises(ConfigurationError, match=r"tokens\(\)"):
        await FencedLock(store, "a", tokens=lambda _: asyncio.sleep(0, token)).acquire()
    assert not await is_held(store)


@virtual_time
async def test_token_is_not_used_if_the_event_loop_was_blocked_past_the_deadline() -> None:
    async def tokens(_: str) -> int:
        pause(8.1)  # no timeout can interrupt this, and the next holder may have received a lower token
        return 33

    with pytest.raises(StoreUnavailable) as caught:
        await FencedLock(MemoryStore(), "a", ttl=10, tokens=tokens).acquire()
    assert caught.value.reason == "late grant"


@virtual_time
async def test_grant_is_not_used_if_the_event_loop_was_blocked_past_its_deadline() -> None:
    class Blocking(ScriptedStore):
        async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
            answer = await super().acquire(claim, queue=queue, timeout=timeout)
            if self.requests["acquire"] == 1:
                pause(8.5)
            return answer

    async with FencedLock(Blocking(), "a", ttl=10) as term:
        assert term.is_valid


# The optional parts of `Granted` and `Held`


@virtual_time
async def test_reading_the_token_raises_if_the_store_issues_none() -> None:
    async with FencedLock(ScriptedStore(Granted(None)), "a") as term:
        with pytest.raises(ConfigurationError, match="tokens="):
            _ = term.token


@virtual_time
async def test_block_is_cancelled_as_soon_as_the_store_reports_a_loss() -> None:
    lost, elapsed = asyncio.Future[None](), stopwatch()
    with pytest.raises(LeaseLost) as caught:
        async with FencedLock(ScriptedStore(Granted(1, lost=lost)), "a"):
            lost.set_result(None)
            await forever()
    assert (elapsed(), caught.value.reason) == (0, "taken")


@virtual_time
async def test_token_is_not_used_if_the_store_reports_a_loss_while_it_is_fetched() -> None:
    lost = asyncio.Future[None]()

    async def tokens(_: str) -> int:
        lost.set_result(None)
        return 33

    with pytest.raises(StoreUnavailable) as caught:
        await FencedLock(ScriptedStore(Granted(None, lost=lost)), "a", tokens=tokens).acquire()
    assert caught.value.reason == "late grant"


@locks_and_semaphores
@virtual_time
async def test_try_acquire_waits_once_for_a_lock_that_appears_abandoned(kind: type[FencedLock]) -> None:
    elapsed = stopwatch()
    assert await kind(ScriptedStore(Held(2, abandoned=True)), "a").try_acquire() is None
    assert elapsed() == 2


@virtual_time
async def test_lock_that_appears_abandoned_does_not_shorten_the_wait() -> None:
    elapsed = stopwatch()
    with pytest.raises(NotAcquired):
        await FencedLock(ScriptedStore(Held(2, abandoned=True)), "a", wait=9).acquire()
    assert elapsed() == 9


@virtual_time
async def test_store_may_allow_only_one_request_at_a_time() -> None:
    faults = Faults(MemoryStore())
    faults.max_in_flight = 1
    await asyncio.gather(*(hold(FencedLock(faults, name), 1) for name in "ab"))


@virtual_time
async def test_store_may_have_more_shards_than_requests_in_flight() -> None:
    class Sharded(MemoryStore):
        is_sharded = True

        def shard_of(self, name: str) -> Shard:
            return Shard(0, 1000)

    await hold(FencedLock(store := Sharded(), "a"), 1)
    assert not await is_held(store)


@virtual_time
async def test_caller_that_does_not_wait_gets_a_second_attempt_after_a_timeout() -> None:
    lock, elapsed = FencedLock(faults := Faults(MemoryStore()), "a"), stopwatch()
    faults.drop_replies(1)
    first, second = await asyncio.gather(lock.try_acquire(), lock.try_acquire())
    assert first and second is None and elapsed() == 2.1


@virtual_time
async def test_second_acquire_in_one_task_warns_after_a_ttl(caplog: pytest.LogCaptureFixture) -> None:
    lock = FencedLock(MemoryStore(), "a", ttl=10)
    term = await lock.acquire()
    asyncio.get_running_loop().call_later(25, term.resign)
    await lock.acquire()
    (message,) = caplog.messages
    assert "possible deadlock" in message


@virtual_time
async def test_waiter_raises_if_the_store_begins_to_reject_it() -> None:
    faults = Faults(store := MemoryStore())
    async with FencedLock(store, "a"):
        waiting = asyncio.create_task(FencedLock(faults, "a").acquire())
        await asyncio.sleep(1)
        faults.fail_next(request="acquire", error=StoreRejected("wrong password"))
    with pytest.raises(StoreRejected):
        await waiting


@virtual_time
async def test_patient_task_outlasts_an_outage_in_which_the_task_ahead_of_it_gives_up() -> None:
    faults = Faults(MemoryStore())
    faults.fail_next(1000, request="acquire")
    hasty, patient = [asyncio.create_task(hold(FencedLock(faults, "a", wait=wait), 0)) for wait in (1, None)]
    with pytest.raises(StoreUnavailable):
        await hasty
    faults.heal()
    await patient


@virtual_time
async def test_try_acquire_does_not_fail_because_of_an_earlier_holder() -> None:
    faults = Faults(MemoryStore())
    lock = FencedLock(faults, "a")
    async with lock:
        cancelled = asyncio.create_task(lock.acquire())
        await asyncio.sleep(1)
        faults.delay(0.2)
        faults.drop_replies(1, request="acquire")
    trying = asyncio.create_task(hold(FencedLock(faults, "a", wait=0), 0))
    await asyncio.sleep(0.1)
    cancelled.cancel()
    await trying


@virtual_time
async def test_task_with_one_permit_may_wait_for_another() -> None:
    store = MemoryStore()
    holding = asyncio.create_task(hold(Semaphore(store, "a", permits=2), 5))
    await asyncio.sleep(1)
    async with Semaphore(store, "a", permits=2), Semaphore(store, "a", permits=2):
        assert holding.done()


@virtual_time
async def test_task_may_wait_in_the_local_queue_inside_the_block_of_another_lock() -> None:
    store = MemoryStore()
    holding = asyncio.create_task(hold(FencedLock(store, "b"), 5))
    await asyncio.sleep(1)
    async with FencedLock(store, "a"), FencedLock(store, "b"):
        assert holding.done()


@virtual_time
async def test_loss_that_the_store_reports_during_the_release_is_ignored() -> None:
    lost = asyncio.Future[None]()
    faults = Faults(ScriptedStore(Granted(1, lost=lost)))
    async with FencedLock(faults, "a"):
        faults.delay(0, 0.5)
        asyncio.get_running_loop().call_later(0.1, lost.set_result, None)
    assert lost.done()


@virtual_time
async def test_local_task_waits_for_the_cleanup_of_a_lost_lock() -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    with pytest.raises(LeaseLost):
        async with FencedLock(faults, "a", ttl=10) as term:
            waiting = asyncio.create_task(FencedLock(faults, "a").acquire())
            try:
                await faults.lose(term)
                await forever()
            finally:
                await asyncio.sleep(0.5)
                assert not waiting.done()
    await (await waiting).release()
    assert elapsed() == 0.5


@virtual_time
async def test_local_task_gets_an_expired_lease_although_its_block_hangs() -> None:
    store = MemoryStore()
    with pytest.raises(LeaseLost):
        async with Lease(store, "a", ttl=10):
            waiting = asyncio.create_task(Lease(store, "a").acquire())
            await ignore_cancellation(12)
            assert waiting.done()
