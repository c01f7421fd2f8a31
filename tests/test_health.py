"""What `health()` reports, and how an elector in the background reports its errors."""

import asyncio

import pytest

from aioelect import ConfigurationError, Elector, Partitions, Scheduler, StoreRejected, UsageError
from aioelect.health import Health
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.virtual import forever


@virtual_time
async def test_health_follows_the_start_the_election_and_the_stop() -> None:
    elector = Elector(MemoryStore(), "a")
    stopped = Health(live=True, ready=False, leading=False, running=False, problems=("the elector is not running",))
    assert elector.health() == stopped
    async with elector:
        assert elector.health() == Health(live=True, ready=True, leading=False, running=True, problems=())
        await elector.wait_elected()
        assert elector.health() == Health(live=True, ready=True, leading=True, running=True, problems=())
    assert elector.health() == stopped


@virtual_time
async def test_leader_is_not_ready_while_a_renewal_is_overdue() -> None:
    faults = Faults(MemoryStore())
    async with Elector(faults, "a") as elector:
        term = await elector.wait_elected()
        faults.drop_replies(2, request="renew")
        await asyncio.sleep(7.5)  # the renewal was sent after 5 s, and is overdue 2.1 s later
        assert elector.health().problems == ("the last request to the store failed: timeout",)
        await asyncio.sleep(4)
        assert elector.health().ready and term.is_valid


@virtual_time
async def test_group_member_is_ready_again_after_an_outage() -> None:
    faults = Faults(MemoryStore())
    async with Partitions(faults, "a", count=1).running(forever) as partitions:
        await asyncio.sleep(1)
        faults.fail_next(1000, request="record")
        await asyncio.sleep(20)
        assert not partitions.health().ready
        faults.heal()
        await asyncio.sleep(10)
        assert partitions.health().ready


@virtual_time
async def test_error_that_stops_an_elector_is_logged_and_raised_on_exit(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigurationError, match="async def"):
        async with Elector(MemoryStore(), "a").running(repr) as elector:  # type: ignore[arg-type]
            await asyncio.sleep(1)
            assert "stopped after an error" in elector.health().problems[0]
            assert "stopped after an error" in caplog.text


@pytest.mark.parametrize("in_another_loop", [False, True])
@virtual_time
async def test_stop_outside_the_event_loop_raises(in_another_loop: bool) -> None:
    async def stop() -> None:
        elector.stop()

    async with Elector(MemoryStore(), "a", ttl=600) as elector:
        with pytest.raises(UsageError, match="call_soon_threadsafe"):
            await asyncio.to_thread(lambda: asyncio.run(stop()) if in_another_loop else elector.stop())


@pytest.mark.parametrize(("reason", "is_retried"), [("unknown", True), ("authentication", False)])
@virtual_time
async def test_only_a_known_rejection_of_the_first_request_stops_a_service(reason: str, is_retried: bool) -> None:
    store = Faults(MemoryStore())
    store.fail_next(1000, error=StoreRejected("the server's words", reason=reason))
    elector, partitions, scheduler = Elector(store, "a"), Partitions(store, "a", count=1), Scheduler(store, "a")
    scheduler.add(forever, 1)
    async with elector.running(forever), partitions.running(forever), scheduler.running():
        await asyncio.sleep(3)
        assert all("the server's words" in each.health().problems[0] for each in (elector, partitions, scheduler))
        store.heal()
        await asyncio.sleep(30)
        assert [each.health().leading for each in (elector, partitions, scheduler)] == [is_retried] * 3
