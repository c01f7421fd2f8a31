"""A leader either does its work or gives way, however it leads and however its work ends."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack

import pytest

from aioelect import Elector, Partition, Partitions, StaleToken, StoreRejected, Term, TermStarted
from aioelect.stores.abc import Store
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.virtual import forever, is_held

Work = Callable[[Term], Awaitable[None]]
Form = Callable[[Store, Work], Awaitable[object]]
RETURNED = "the work has returned"


async def run(store: Store, work: Work) -> None:
    await Elector(store, "a").run(work)


async def running(store: Store, work: Work) -> None:
    async with Elector(store, "a").running(work):
        await forever()


async def lead(store: Store, work: Work) -> None:
    async with Elector(store, "a").lead() as term:
        await work(term)


async def events(store: Store, work: Work) -> None:
    async with Elector(store, "a") as elector:
        async for event in elector:
            if isinstance(event, TermStarted):
                event.term.start_soon(work, event.term)


async def run_partitions(store: Store, work: Work) -> None:
    await Partitions(store, "a", count=1).run(lambda partition: work(partition.term))


async def running_partitions(store: Store, work: Work) -> None:
    async with Partitions(store, "a", count=1).running(lambda partition: work(partition.term)):
        await forever()


async def returns(_: Term) -> None:
    pass


async def returns_beside_a_heartbeat(term: Term) -> None:
    term.start_soon(forever)


async def raises(_: Term) -> None:
    raise KeyError


async def raises_stale_token(_: Term) -> None:
    raise StaleToken("too late", token=1)


async def awaits_a_cancelled_future(_: Term) -> None:
    future = asyncio.Future[None]()
    future.cancel()
    await future


async def cancels_its_own_task(_: Term) -> None:
    task = asyncio.current_task()
    assert task
    task.cancel()
    await forever()


async def has_a_task_that_raises(term: Term) -> None:
    term.start_soon(raises, term)
    await forever()


async def has_a_task_that_awaits_a_cancelled_future(term: Term) -> None:
    term.start_soon(awaits_a_cancelled_future, term)
    await forever()


FORMS = [run, running, lead, events, run_partitions, running_partitions]
ENDINGS = [
    returns,
    returns_beside_a_heartbeat,
    raises,
    raises_stale_token,
    awaits_a_cancelled_future,
    cancels_its_own_task,
    has_a_task_that_raises,
    has_a_task_that_awaits_a_cancelled_future,
]
# A `start_soon()` task that returns, or whose task the application cancels, doesn't end its term.
UNSUPERVISED = [(events, returns), (events, returns_beside_a_heartbeat), (events, cancels_its_own_task)]
SUPERVISED = [(form, ending) for form in FORMS for ending in ENDINGS if (form, ending) not in UNSUPERVISED]


async def serve(form: Form, ending: Work) -> tuple[int, bool]:
    """Run two instances, and let the first copy of the work end.

    Return the number of copies that are running a minute later, and whether a call has returned or raised.
    """
    store = MemoryStore()
    started = 0
    copies = 0

    async def work(term: Term) -> None:
        nonlocal started, copies
        started += 1
        copies += 1
        try:
            await asyncio.sleep(30)
            await (ending(term) if started == 1 else forever())
        finally:
            copies -= 1

    instances = [asyncio.ensure_future(form(store, work)) for _ in range(2)]
    await asyncio.sleep(90)
    outcome = copies, any(instance.done() for instance in instances)
    for instance in instances:
        instance.cancel()
    await asyncio.gather(*instances, return_exceptions=True)
    return outcome


@pytest.mark.parametrize(("form", "ending"), SUPERVISED)
@virtual_time
async def test_work_that_ends_is_reported_and_runs_again(
    form: Form, ending: Work, caplog: pytest.LogCaptureFixture
) -> None:
    copies, caller_was_told = await serve(form, ending)
    assert copies == 1
    assert caller_was_told or caplog.messages


@pytest.mark.parametrize(("form", "ending"), UNSUPERVISED)
@virtual_time
async def test_end_of_a_start_soon_task_leaves_the_term_running(form: Form, ending: Work) -> None:
    assert await serve(form, ending) == (0, False)


@pytest.mark.parametrize("form", [run, running])
def test_leader_releases_its_lock_before_the_event_loop_closes(form: Form) -> None:
    store = MemoryStore()
    faults = Faults(store)

    async def main() -> asyncio.Future[object]:
        leader = asyncio.ensure_future(form(faults, forever))
        await asyncio.sleep(1)
        assert await is_held(store)
        faults.delay(0.2)
        return leader

    virtual_time(main)()  # like `asyncio.run()`, this ends by cancelling all tasks at once
    assert not virtual_time(is_held)(store)


@virtual_time
async def test_generator_keeps_its_term_and_starts_one_copy_of_a_service(caplog: pytest.LogCaptureFixture) -> None:
    calls: list[str] = []

    async def work(_: Term) -> AsyncIterator[None]:
        calls.append("start")
        yield
        calls.append("stop")

    async with Elector(MemoryStore(), "a").running(work):
        await asyncio.sleep(100)
    assert calls == ["start", "stop"]
    assert not caplog.messages


@virtual_time
async def test_work_that_returns_on_request_is_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def work(term: Term) -> None:
        async for _ in term.every(1):
            term.resign()

    async with Elector(MemoryStore(), "a").running(work):
        await asyncio.sleep(30)
    assert not caplog.messages


@virtual_time
async def test_warnings_about_returned_work_are_throttled_for_each_election(caplog: pytest.LogCaptureFixture) -> None:
    store = MemoryStore()
    async with AsyncExitStack() as stack:
        for name in "abcde":
            await stack.enter_async_context(Elector(store, name).running(returns))
        await asyncio.sleep(50)
    assert sorted(message[0] for message in caplog.messages if RETURNED in message) == sorted("abcde" * 3)


@virtual_time
async def test_warnings_about_returned_work_are_throttled_for_each_group(caplog: pytest.LogCaptureFixture) -> None:
    async def consume(_: Partition) -> None:
        pass

    store = MemoryStore()
    async with Partitions(store, "a", count=8).running(consume), Partitions(store, "b", count=8).running(consume):
        await asyncio.sleep(50)
    assert sorted(message.split(":")[2] for message in caplog.messages if RETURNED in message) == sorted("ab" * 3)


@virtual_time
async def test_unknown_rejection_is_retried_from_the_start() -> None:
    faults = Faults(MemoryStore())
    faults.fail_next(3, error=StoreRejected("a temporary limit", reason="unknown"))
    async with Elector(faults, "a").lead() as term:
        assert term.is_valid


@virtual_time
async def test_elector_that_starts_during_an_outage_is_live() -> None:
    faults = Faults(MemoryStore())
    faults.fail_next(1000)
    async with Elector(faults, "a").running(forever) as elector:
        await asyncio.sleep(30)
        assert elector.health().live and not elector.is_leader
