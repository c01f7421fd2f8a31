"""The warning about work that outlasts `shutdown_timeout`."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager

import pytest

from aioelect import Elector, Partitions, Run, Scheduler, Term, shield_cleanup
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.commands import PATIENCE
from support.virtual import forever, stopwatch
from support.wait import eventually

WARNING = "has not ended within shutdown_timeout"

Start = Callable[[float | None], AbstractAsyncContextManager[object]]


async def handle_message(_: object) -> None:
    await asyncio.sleep(10)


SERVICES: dict[str, Start] = {
    "elector": lambda timeout: Elector(MemoryStore(), "a", shutdown_timeout=timeout).running(handle_message),
    "partition": lambda timeout: Partitions(MemoryStore(), "a", count=1, shutdown_timeout=timeout).running(
        handle_message
    ),
}
each_service = pytest.mark.parametrize("start", SERVICES.values(), ids=SERVICES)


@each_service
@virtual_time
async def test_work_that_is_cut_off_is_logged_once(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    async with start(None):
        await asyncio.sleep(1)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert f"{WARNING} (8 s)" in record.getMessage()


@each_service
@pytest.mark.parametrize("timeout", [0, 12], ids=["no time is given", "the work ends in time"])
@virtual_time
async def test_expected_end_is_not_logged(start: Start, timeout: float, caplog: pytest.LogCaptureFixture) -> None:
    async with start(timeout):
        await asyncio.sleep(1)
    assert not caplog.records


@virtual_time
async def test_loss_during_a_shutdown_is_logged_only_as_a_loss(caplog: pytest.LogCaptureFixture) -> None:
    async with Elector(faults := Faults(MemoryStore()), "a").running(forever) as elector:
        term = await elector.wait_elected()
        elector.stop()
        await asyncio.sleep(1)
        await faults.lose(term)
        await asyncio.sleep(20)
    assert "is lost" in caplog.text
    assert WARNING not in caplog.text


@virtual_time
async def test_job_has_only_its_own_message(caplog: pytest.LogCaptureFixture) -> None:
    scheduler = Scheduler(MemoryStore(), "shop")

    @scheduler.job(3600, immediately=True)
    async def report(_: Run) -> None:
        await forever()

    async with scheduler.running():
        await asyncio.sleep(5)
    assert "interrupted" in caplog.text
    assert WARNING not in caplog.text


@virtual_time
async def test_warnings_of_partitions_are_throttled_apart_from_a_leaders(caplog: pytest.LogCaptureFixture) -> None:
    store = MemoryStore()
    async with Elector(store, "b").running(forever), Partitions(store, "a", count=50).running(forever) as partitions:
        await asyncio.sleep(1)
        assert len(partitions.held) == 50
    assert caplog.text.count(WARNING) == 4
    assert f"b: the work {WARNING}" in caplog.text


@virtual_time
async def test_slow_shielded_cleanup_is_logged_and_still_finishes(caplog: pytest.LogCaptureFixture) -> None:
    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        yield
        await asyncio.sleep(10)

    elapsed = stopwatch()
    async with Elector(MemoryStore(), "a").running(work) as elector:
        await elector.wait_elected()
    assert elapsed() == 10
    assert caplog.text.count(WARNING) == 1


async def test_slow_thread_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    began, may_end = threading.Event(), threading.Event()

    def export() -> None:
        began.set()
        may_end.wait(PATIENCE)

    async def work(term: Term) -> None:
        await term.to_thread(export)

    async with Elector(MemoryStore(), "a", ttl=600, shutdown_timeout=0.01).running(work) as elector:
        await eventually(began.is_set, PATIENCE)
        elector.stop()
        await eventually(lambda: WARNING in caplog.text, PATIENCE)
        may_end.set()
