"""What `health()` reports, and how a service reports the error that has stopped it."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from functools import partial

import pytest

from aioelect import (
    ConfigurationError,
    Elector,
    Health,
    LeaseLost,
    Partitions,
    Scheduler,
    StoreLike,
    StoreRejected,
    Term,
    UsageError,
)
from aioelect.instrumentation import Event, Listener, RequestFailed
from aioelect.stores.abc import Hint
from aioelect.testing import Faults, MemoryStore, pause, virtual_time
from support.servers import Server
from support.virtual import forever
from support.wait import eventually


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


Service = Elector | Partitions | Scheduler


def make_scheduler(store: StoreLike, listeners: Iterable[Listener] = ()) -> Scheduler:
    scheduler = Scheduler(store, "a", listeners=listeners)
    scheduler.add(forever, 1)
    return scheduler


SERVICES: dict[str, Callable[..., Service]] = {
    "elector": partial(Elector, name="a"),
    "partitions": partial(Partitions, name="a", count=1),
    "scheduler": make_scheduler,
}


def running(service: Service) -> AbstractAsyncContextManager[Service]:
    return service.running() if isinstance(service, Scheduler) else service.running(forever)


async def run(service: Service) -> None:
    await (service.run() if isinstance(service, Scheduler) else service.run(forever))


@pytest.mark.parametrize(("reason", "is_known"), [("unknown", False), ("authentication", True)])
@pytest.mark.parametrize("kind", SERVICES)
@virtual_time
async def test_service_in_the_background_recovers_from_a_rejected_start(
    kind: str, reason: str, is_known: bool, caplog: pytest.LogCaptureFixture
) -> None:
    store = Faults(MemoryStore())
    store.fail_next(1000, error=StoreRejected("the server's words", reason=reason))
    async with running(SERVICES[kind](store)) as service:
        await asyncio.sleep(60)
        assert "the server's words" in service.health().problems[0]
        assert service.health().live is not is_known
        store.heal()
        await asyncio.sleep(30)
        assert service.health() == Health(live=True, ready=True, leading=True, running=True, problems=())
    assert [record.levelname for record in caplog.records].count("ERROR") == is_known


@pytest.mark.parametrize("kind", SERVICES)
@virtual_time
async def test_rejected_start_is_retried_only_at_the_longest_backoff(kind: str) -> None:
    class Polling(Faults):
        def watch_record(self, name: str, hint: Hint) -> AbstractContextManager[None]:
            hints.append(hint)
            return nullcontext()

    hints, seen, store = list[Hint](), list[Event](), Polling(MemoryStore())
    store.fail_next(1000, error=StoreRejected("wrong password"))
    async with running(SERVICES[kind](store, listeners=[seen.append])):
        for _ in range(19):
            await asyncio.sleep(1)
            for hint in hints:
                hint(0)
    assert sum(isinstance(event, RequestFailed) for event in seen) == 4


@pytest.mark.parametrize("kind", SERVICES)
@virtual_time
async def test_service_in_the_foreground_raises_a_rejected_start(kind: str) -> None:
    store = Faults(MemoryStore())
    store.fail_next(1000, error=StoreRejected("wrong password"))
    service = SERVICES[kind](store)
    with pytest.raises(StoreRejected):
        await run(service)


@pytest.mark.parametrize("kind", SERVICES)
async def test_service_is_not_live_after_a_wrong_password_has_ended_its_run(kind: str, server: Server) -> None:
    service = SERVICES[kind](server.client(username="nobody", password="secret"))
    task = asyncio.create_task(run(service))
    await asyncio.wait({task})
    health = service.health()
    assert isinstance(task.exception(), StoreRejected)
    assert not health.live
    assert str(task.exception()) in health.problems[0]


@pytest.mark.parametrize(
    ("error", "description"),
    [
        (ValueError("no such order"), "ValueError: no such order"),
        (TimeoutError(), "TimeoutError"),
        (ExceptionGroup("the tasks failed", [KeyError("total")]), "KeyError: 'total'"),
    ],
    ids=["with a message", "without a message", "in a group"],
)
@virtual_time
async def test_elector_is_not_live_after_its_work_has_ended_its_run(error: Exception, description: str) -> None:
    async def fail(term: Term) -> None:
        raise error

    elector = Elector(MemoryStore(), "a")
    task = asyncio.create_task(elector.run(fail))
    await asyncio.sleep(1)
    assert not elector.health().live
    assert description in elector.health().problems[0]
    assert task.exception() is error


@virtual_time
async def test_elector_is_live_after_its_work_has_returned() -> None:
    elector = Elector(MemoryStore(), "a")
    assert await elector.run(lambda term: asyncio.sleep(1, "result")) == "result"
    assert elector.health().live


@pytest.mark.parametrize("ending", ["stop", "cancellation"])
@pytest.mark.parametrize("kind", SERVICES)
@virtual_time
async def test_service_is_live_after_its_run_was_ended_on_purpose(kind: str, ending: str) -> None:
    service = SERVICES[kind](MemoryStore())
    task = asyncio.create_task(run(service))
    await asyncio.sleep(30)
    assert service.health().leading
    if ending == "stop":
        service.stop()
    else:
        task.cancel()
    await asyncio.wait({task})
    assert service.health().live


@pytest.mark.parametrize("kind", SERVICES)
@virtual_time
async def test_service_is_live_while_its_run_waits_for_the_store(kind: str) -> None:
    store = Faults(MemoryStore())
    store.partition()
    service = SERVICES[kind](store)
    task = asyncio.create_task(run(service))
    await asyncio.sleep(60)
    assert "the last request to the store failed" in service.health().problems[0]
    assert service.health().live
    service.stop()
    await task


async def after_a_failed_run(kind: str) -> Service:
    """Return a service whose `run()` was rejected, and whose store now works."""
    store = Faults(MemoryStore())
    store.fail_next(1000, error=StoreRejected("wrong password"))
    service = SERVICES[kind](store)
    with pytest.raises(StoreRejected):
        await run(service)
    assert not service.health().live
    store.heal()
    return service


@pytest.mark.parametrize("kind", SERVICES)
@virtual_time
async def test_new_run_forgets_the_error_of_a_failed_run(kind: str) -> None:
    service = await after_a_failed_run(kind)
    task = asyncio.create_task(run(service))
    await asyncio.sleep(30)
    assert service.health() == Health(live=True, ready=True, leading=True, running=True, problems=())
    service.stop()
    await task
    assert service.health().live


@pytest.mark.parametrize("kind", SERVICES)
@virtual_time
async def test_start_in_the_background_forgets_the_error_of_a_failed_run(kind: str) -> None:
    service = await after_a_failed_run(kind)
    async with running(service):
        await asyncio.sleep(30)
        assert service.health() == Health(live=True, ready=True, leading=True, running=True, problems=())
    assert service.health().live


@virtual_time
async def test_elector_is_live_after_a_second_run_was_refused() -> None:
    async with Elector(MemoryStore(), "a").running(forever) as elector:
        with pytest.raises(UsageError, match="already running"):
            await elector.run(forever)
        assert elector.health().live


@virtual_time
async def test_elector_is_live_after_a_loss_in_its_block() -> None:
    store = Faults(MemoryStore())
    elector = Elector(store, "a")
    with pytest.raises(LeaseLost):
        async with elector.lead() as term:
            await store.lose(term)
            await forever()
    assert elector.health().live


@pytest.mark.full
async def test_elector_that_starts_before_its_redis_user_exists_is_elected(own_server: Server) -> None:
    async with Elector(own_server.client(username="app", password="secret"), "a", ttl=2).running(forever) as elector:
        await eventually(lambda: not elector.health().live, 30)
        own_server.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all")
        await eventually(lambda: elector.is_leader, 30)
        assert elector.health().live


@virtual_time
async def test_elector_is_not_leading_after_its_deadline() -> None:
    async with Elector(MemoryStore(), "a") as elector:
        await elector.wait_elected()
        pause(13)  # the deadline is 12 s after the grant
        assert not elector.health().leading
