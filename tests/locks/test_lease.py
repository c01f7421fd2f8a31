"""Terms from `acquire()`, whose code we can't cancel, and leases that are left to expire."""

import asyncio
import textwrap
from datetime import timedelta

import pytest

from aioelect import ConfigurationError, Elector, FencedLock, Lease, LeaseLost, StoreUnavailable, instrumentation
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.processes import Child
from support.servers import Server
from support.virtual import forever, ignore_cancellation, is_held, stopwatch

WEEK = 7 * 86400


@virtual_time
async def test_lease_that_is_left_alone_lasts_its_whole_ttl_and_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    lease = Lease(MemoryStore(), "a", ttl=WEEK)
    assert await lease.try_acquire()
    await asyncio.sleep(WEEK - 1)
    assert await lease.try_acquire() is None
    await asyncio.sleep(2)
    assert await lease.try_acquire()
    assert not caplog.records


@virtual_time
async def test_lease_is_requested_from_the_store_while_this_process_holds_it() -> None:
    lease = Lease(store := MemoryStore(), "a", ttl=WEEK)
    term = await lease.acquire()
    assert await store.force_release("a", term.token, timeout=1)
    assert await lease.try_acquire()


def test_lease_survives_its_process(server: Server) -> None:
    script = """
        import asyncio
        from aioelect import Lease
        assert asyncio.run(Lease(sys.argv[1], "report", ttl=31 * 86400).try_acquire())
    """
    with Child(textwrap.dedent(script), [server.url]) as child:
        assert (asyncio.run(child.exited(50)), child.stderr) == (0, "")
    assert server.call("TTL", "aioelect:{report}") > 30 * 86400


@pytest.mark.parametrize(("make", "accepted", "refused"), [(Lease, 30, 32), (FencedLock, 0.9, 2)])
@virtual_time
async def test_only_a_lease_may_last_up_to_a_month(
    make: type[Lease | FencedLock], accepted: float, refused: float
) -> None:
    store = MemoryStore()
    async with make(store, "a", ttl=timedelta(days=accepted)):
        holder = await store.holder("a", timeout=1)
    assert holder and holder.remaining == pytest.approx(accepted * 86400)
    with pytest.raises(ConfigurationError, match="at most"):
        make(store, "a", ttl=timedelta(days=refused))


@virtual_time
async def test_lost_term_keeps_its_lock_in_the_store_but_not_its_place_in_the_process() -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    lock = FencedLock(faults, "a", ttl=10)
    term = await lock.acquire()
    faults.fail_next(1000, request="renew")
    async with lock:
        assert elapsed() == 10 and not term.is_valid


@virtual_time
async def test_lost_leadership_without_a_work_function_is_left_to_expire() -> None:
    faults = Faults(store := MemoryStore())
    async with Elector(faults, "a", ttl=10) as elector:
        term = await elector.wait_elected()
        faults.fail_next(1000, request="renew")
        await asyncio.sleep(9)
        assert not term.is_valid
        assert (holder := await store.holder("a", timeout=1)) and holder.token == term.token


@virtual_time
async def test_explicit_release_of_a_lost_term_is_sent() -> None:
    term = await Lease(store := MemoryStore(), "a", ttl=10).acquire()
    await asyncio.sleep(9)
    assert await is_held(store)
    assert await term.release() is False
    assert not await is_held(store)


@virtual_time
async def test_release_after_the_expiry_is_reported_once_and_spares_the_next_holder() -> None:
    seen = list[instrumentation.Event]()
    lease = Lease(store := MemoryStore(), "a", ttl=10, listeners=[seen.append])
    term = await lease.acquire()
    await asyncio.sleep(11)
    await lease.acquire()
    assert [await term.release(), await term.release()] == [False, False]
    assert await is_held(store)
    assert [event for event in seen if isinstance(event, instrumentation.AlreadyLost)] == [
        instrumentation.AlreadyLost("a", "lock", term)
    ]


@virtual_time
async def test_grant_that_nobody_received_is_undone_after_a_short_outage() -> None:
    faults = Faults(store := MemoryStore())
    faults.drop_replies(1)
    faults.fail_next(10)
    with pytest.raises(StoreUnavailable):
        await Lease(faults, "a", ttl=WEEK).try_acquire()
    assert await is_held(store)
    await asyncio.sleep(60)
    assert not await is_held(store)


@virtual_time
async def test_lease_whose_block_ignores_its_cancellation_can_be_acquired_after_its_ttl() -> None:
    lease = Lease(MemoryStore(), "a", ttl=10, wait=100)

    async def hang() -> None:
        with pytest.raises(LeaseLost):
            async with lease:
                await ignore_cancellation(15)

    hanging = asyncio.create_task(hang())
    await asyncio.sleep(9)
    assert await lease.try_acquire() is None
    await asyncio.sleep(2)
    term = await lease.try_acquire()
    await hanging
    assert term and await term.release()


@virtual_time
async def test_deadline_of_a_block_counts_from_the_request_although_the_reply_was_slow() -> None:
    faults, elapsed = Faults(MemoryStore()), stopwatch()
    faults.delay(0.5)
    with pytest.raises(LeaseLost):
        async with Lease(faults, "a", ttl=10):
            try:
                await forever()
            finally:
                assert elapsed() == 8


@virtual_time
async def test_late_reply_to_an_earlier_renewal_does_not_shorten_the_term() -> None:
    async with Lease(faults := Faults(MemoryStore()), "a", ttl=100) as term:
        faults.delay(0, 4)
        earlier = asyncio.create_task(term.renew())
        await asyncio.sleep(3)
        faults.heal()
        await asyncio.gather(term.renew(), earlier)
        assert round(term.remaining()) == 79
