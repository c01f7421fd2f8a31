"""What is logged about a `term.start_soon()` task that has been cancelled."""

import asyncio
import logging
from contextlib import nullcontext
from functools import partial

import anyio
import pytest

from aioelect import Elector, FencedLock, NotHeld, Scheduler, Term
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.virtual import forever


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    messages = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    return [message for message in messages if "the term continues without it" in message]


async def cancel_itself(*_: object) -> None:
    task = asyncio.current_task()
    assert task
    task.cancel()
    await forever()


class Poller:
    async def __call__(self) -> None:
        await cancel_itself()


@virtual_time
async def test_task_that_an_open_task_group_cancels_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def poll() -> None:
        group = await anyio.create_task_group().__aenter__()  # as in an `AsyncExitStack` that outlives this task
        group.cancel_scope.cancel()
        await forever()

    async with FencedLock(MemoryStore(), "outbox") as term:
        term.start_soon(poll)
        await asyncio.sleep(1)
    (message,) = warnings(caplog)
    assert message.startswith("outbox: ") and poll.__qualname__ in message


@virtual_time
async def test_term_and_its_other_tasks_continue() -> None:
    finished = asyncio.Event()

    async def neighbour() -> None:
        await asyncio.sleep(50)
        finished.set()

    async with FencedLock(MemoryStore(), "a") as term:
        term.start_soon(neighbour)
        term.start_soon(cancel_itself)
        await asyncio.sleep(100)
        assert finished.is_set() and not term.stopping


@virtual_time
async def test_warning_names_a_partial_without_its_arguments(caplog: pytest.LogCaptureFixture) -> None:
    async with FencedLock(MemoryStore(), "a") as term:
        term.start_soon(partial(cancel_itself, "secret"), "secret")
        await asyncio.sleep(1)
    (message,) = warnings(caplog)
    assert "cancel_itself" in message and "secret" not in message


@virtual_time
async def test_warnings_are_throttled_for_each_function_across_locks(caplog: pytest.LogCaptureFixture) -> None:
    store = MemoryStore()
    for number in range(10):
        async with FencedLock(store, f"order:{number}") as term:
            term.start_soon(cancel_itself if number < 9 else Poller())
            await asyncio.sleep(1)
    assert ["Poller" in message for message in warnings(caplog)] == [False, False, False, True]


@pytest.mark.parametrize("end", ["release", "loss", "shutdown"])
@virtual_time
async def test_end_of_the_term_is_not_reported(caplog: pytest.LogCaptureFixture, end: str) -> None:
    faults = Faults(MemoryStore())
    errors = {"loss": "is lost", "shutdown": "was cancelled by"}
    with pytest.raises(NotHeld, match=errors[end]) if end in errors else nullcontext():
        async with Elector(faults, "a").lead() as term:
            term.start_soon(forever)
            await asyncio.sleep(1)
            if end == "loss":
                await faults.lose(term)
            elif end == "shutdown":
                term.resign()
                term.start_soon(cancel_itself)
            await asyncio.sleep(100)
    assert not warnings(caplog)


def test_end_of_the_event_loop_is_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    started = asyncio.Barrier(3)
    was_stopping = []

    async def work(term: Term, cleanup: float) -> None:
        try:
            await started.wait()
            await forever()
        finally:
            was_stopping.append(term.stopping)
            if cleanup:
                await asyncio.sleep(cleanup)

    async def main() -> None:
        term = await FencedLock(MemoryStore(), "a", ttl=600).acquire()
        term.start_soon(work, term, 0)
        term.start_soon(work, term, 0.05)
        await started.wait()

    asyncio.run(main())
    assert was_stopping == [False, False]
    assert not warnings(caplog)


@virtual_time
async def test_work_of_a_leader_has_only_its_own_report(caplog: pytest.LogCaptureFixture) -> None:
    async with Elector(MemoryStore(), "a").running(cancel_itself):
        await asyncio.sleep(1)
    assert "the work of 'a' was cancelled" in caplog.text
    assert not warnings(caplog)


@virtual_time
async def test_job_has_only_its_own_report(caplog: pytest.LogCaptureFixture) -> None:
    async def job() -> None:
        await cancel_itself()

    scheduler = Scheduler(MemoryStore(), "a")
    scheduler.add(job, 10)
    async with scheduler.running():
        await asyncio.sleep(25)
    assert "cancelled" in caplog.text
    assert not warnings(caplog)
