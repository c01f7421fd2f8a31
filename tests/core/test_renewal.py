"""`term.renew()` while the store is unavailable."""

import asyncio
from collections.abc import Callable

import pytest

from aioelect import FencedLock, Lease, LeaseLost, NotHeld, StoreRejected, StoreUnavailable, Term, instrumentation
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.virtual import is_held, stopwatch

WEEK = 7 * 86400

OUTAGES: dict[str, Callable[[Faults], None]] = {
    "refused": lambda faults: faults.fail_next(10**6, request="renew"),
    "silent": Faults.partition,
    "replies lost": Faults.drop_replies,
}
each_outage = pytest.mark.parametrize("begin_outage", OUTAGES.values(), ids=OUTAGES)


@each_outage
@pytest.mark.parametrize("make", [Lease, FencedLock])
@virtual_time
async def test_renewal_outlasts_a_short_outage(
    make: type[Lease | FencedLock], begin_outage: Callable[[Faults], None]
) -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    async with make(faults, "a", ttl=60) as term:
        begin_outage(faults)
        asyncio.get_running_loop().call_later(7, faults.heal)
        await term.renew()
        assert 7 <= elapsed() < 20
        assert round(term.remaining()) == 48


@each_outage
@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("delay", [0, 47], ids=["many attempts", "one attempt"])
@virtual_time
async def test_loss_at_the_deadline_has_the_stores_error_as_its_cause(
    delay: float, in_block: bool, begin_outage: Callable[[Faults], None]
) -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    lease = Lease(faults, "a", ttl=60)

    async def renew(term: Term) -> None:
        await asyncio.sleep(delay)
        begin_outage(faults)
        try:
            await term.renew()
        finally:
            assert elapsed() == 48

    with pytest.raises(LeaseLost, match="no renewal was confirmed") as lost:
        if in_block:
            async with lease as term:
                await renew(term)
        else:
            await renew(await lease.acquire())
    assert isinstance(lost.value.__cause__, StoreUnavailable)
    assert "renew()" not in str(lost.value)


@virtual_time
async def test_lease_that_expires_after_a_successful_retry_advises_renewing() -> None:
    term = await Lease(faults := Faults(MemoryStore()), "a", ttl=60).acquire()
    faults.fail_next(2)
    await term.renew()
    await asyncio.sleep(50)
    with pytest.raises(LeaseLost, match=r"call term\.renew\(\)"):
        await term.renew()


@each_outage
@virtual_time
async def test_retries_end_after_a_minute_and_the_term_stays_valid(begin_outage: Callable[[Faults], None]) -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    term = await Lease(faults, "a", ttl=WEEK).acquire()
    begin_outage(faults)
    with pytest.raises(StoreUnavailable):
        await term.renew()
    assert 60 <= elapsed() <= 71
    faults.heal()
    await term.renew()


@virtual_time
async def test_deadline_during_the_last_attempt_is_a_loss() -> None:
    term = await Lease(faults := Faults(MemoryStore()), "a", ttl=60.5 / 0.8).acquire()
    faults.partition()
    with pytest.raises(LeaseLost):
        await term.renew()


@virtual_time
async def test_rejection_is_raised_at_once() -> None:
    term = await Lease(faults := Faults(MemoryStore()), "a", ttl=60).acquire()
    faults.fail_next(error=StoreRejected("wrong password"))
    with pytest.raises(StoreRejected):
        await term.renew()
    assert term.is_valid


@virtual_time
async def test_retry_that_finds_the_lock_gone_is_a_loss() -> None:
    term = await Lease(faults := Faults(store := MemoryStore()), "a", ttl=60).acquire()
    assert await store.force_release("a", term.token, timeout=1)
    faults.fail_next(3)
    with pytest.raises(LeaseLost, match="deleted"):
        await term.renew()
    assert not await is_held(store)


@virtual_time
async def test_background_renewal_does_not_answer_for_the_call() -> None:
    events: list[instrumentation.Event] = []
    async with FencedLock(faults := Faults(MemoryStore()), "a", ttl=60, listeners=[events.append]) as term:
        await asyncio.sleep(19)
        faults.drop_replies(1)
        await term.renew()
        assert sum(isinstance(event, instrumentation.Renewed) for event in events) == 2


@each_outage
@virtual_time
async def test_timeout_ends_the_retries_but_not_the_term(begin_outage: Callable[[Faults], None]) -> None:
    events: list[instrumentation.Event] = []
    async with Lease(faults := Faults(MemoryStore()), "a", ttl=60, listeners=[events.append]) as term:
        begin_outage(faults)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(3):
                await term.renew()
        faults.heal()
        events.clear()
        await asyncio.sleep(30)
        assert not events
        assert round(term.remaining()) == 15


@virtual_time
async def test_release_ends_the_retries() -> None:
    term = await Lease(faults := Faults(store := MemoryStore()), "a", ttl=60).acquire()
    faults.fail_next(10**6, request="renew")
    renewing = asyncio.create_task(term.renew())
    await asyncio.sleep(3)
    assert await term.release()
    with pytest.raises(NotHeld, match="released"):
        await asyncio.wait_for(renewing, 2)
    assert not await is_held(store)


@virtual_time
async def test_retries_are_paced_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    events: list[instrumentation.Event] = []
    term = await Lease(faults := Faults(MemoryStore()), "a", ttl=WEEK, listeners=[events.append]).acquire()
    faults.fail_next(10**6)
    with pytest.raises(StoreUnavailable):
        await term.renew()
    assert 60 <= sum(isinstance(event, instrumentation.RequestFailed) for event in events) <= 122
    assert len(caplog.records) == 1


@virtual_time
async def test_reply_that_is_outstanding_after_the_release_is_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    term = await Lease(faults := Faults(MemoryStore()), "a", ttl=60).acquire()
    await asyncio.sleep(44)
    faults.delay(0, 3)
    renewing = asyncio.create_task(term.renew())
    await asyncio.sleep(0.1)
    faults.heal()
    assert await term.release()
    with pytest.raises(NotHeld, match="released"):
        await renewing
    assert not caplog.records
