"""What is logged about a thread whose `term.to_thread()` call has been cancelled."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from itertools import cycle

import pytest

from aioelect import Elector, FencedLock, LeaseLost, Run, Scheduler, Term
from aioelect.testing import Faults, MemoryStore, pause, virtual_time
from support.commands import PATIENCE
from support.virtual import is_held
from support.wait import eventually

TTL = 3600  # the real time that passes while a thread runs is negligible beside this
HUNG = "a thread is still running"


class Disk:
    """Blocking calls that return only after `responds` has been set."""

    def __init__(self) -> None:
        self.is_busy = False
        self.responds = threading.Event()
        self.error: Exception = OSError("the disk is full")

    def read(self) -> None:
        self.is_busy = True
        self.responds.wait(PATIENCE)

    def write(self) -> None:
        self.read()
        raise self.error


@pytest.fixture
def disk() -> Iterator[Disk]:
    disk = Disk()
    yield disk
    disk.responds.set()


@pytest.fixture
def lock() -> FencedLock:
    return FencedLock(MemoryStore(), "a", ttl=TTL)


async def advance(ttls: float) -> None:
    """Let time pass, in steps that allow for renewals. Virtual time doesn't jump while a thread runs."""
    for _ in range(round(ttls * 100)):
        pause(TTL / 100)
        for _ in range(10):
            await asyncio.sleep(0)


async def read_with_timeout(term: Term, disk: Disk) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5):
            await term.to_thread(disk.read)


def levels_of(error: Exception, caplog: pytest.LogCaptureFixture) -> list[int]:
    """Return the levels of the messages that end with a traceback of the error."""
    ending = f"raise self.error\n{type(error).__name__}: {error}"
    return [record.levelno for record in caplog.records if record.getMessage().endswith(ending)]


# Exceptions


@virtual_time
async def test_exception_after_the_caller_was_cancelled_is_logged(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    async with lock as term:
        call = asyncio.create_task(term.to_thread(disk.write))
        await advance(0.1)
        call.cancel()
        disk.responds.set()
        await asyncio.wait([call])
    assert call.cancelled()
    assert levels_of(disk.error, caplog) == [logging.WARNING]
    assert "in write" in caplog.text


@virtual_time
async def test_exception_after_a_loss_is_logged(disk: Disk, caplog: pytest.LogCaptureFixture) -> None:
    async def hold() -> None:
        async with FencedLock(faults, "a", ttl=TTL) as term:
            faults.partition()
            await term.to_thread(disk.write)

    faults = Faults(MemoryStore())
    holding = asyncio.create_task(hold())
    await eventually(lambda: disk.is_busy, PATIENCE)
    await advance(1)
    disk.responds.set()
    with pytest.raises(LeaseLost):
        await holding
    assert levels_of(disk.error, caplog) == [logging.WARNING]


@virtual_time
async def test_exception_after_the_end_of_the_block_is_logged(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    async def hold() -> None:
        async with lock as term:
            term.start_soon(term.to_thread, disk.write)
            await eventually(lambda: disk.is_busy, PATIENCE)

    holding = asyncio.create_task(hold())
    await eventually(lambda: disk.is_busy, PATIENCE)
    await advance(0.1)
    disk.responds.set()
    await holding
    assert levels_of(disk.error, caplog) == [logging.WARNING]


@pytest.mark.parametrize("outcome", ["timed out", "succeeded"])
@virtual_time
async def test_exception_after_the_end_of_a_job_is_logged_and_leaves_its_outcome(
    outcome: str, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    async def export(run: Run) -> None:
        started.set()
        if outcome == "timed out":
            await run.term.to_thread(disk.write)
        else:
            run.term.start_soon(run.term.to_thread, disk.write)
            await asyncio.sleep(1)

    started = asyncio.Event()
    scheduler = Scheduler(MemoryStore(), "shop", ttl=TTL)
    scheduler.add(export, 2 * TTL, name="export", timeout=TTL / 10)
    async with scheduler.running():
        await started.wait()
        await advance(0.2)
        disk.responds.set()
    assert [run.outcome for run in await scheduler.history("export")] == [outcome]
    assert levels_of(disk.error, caplog) == [logging.WARNING]


@virtual_time
async def test_tracebacks_are_limited_for_each_store_and_type_of_exception(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "aioelect")
    common, rare = OSError("no response"), ValueError("invalid row")
    for error in [common] * 10 + [rare]:
        disk.error = error
        disk.responds.clear()
        async with lock as term:
            call = asyncio.create_task(term.to_thread(disk.write))
            await asyncio.sleep(0)
            call.cancel()
            disk.responds.set()
            await asyncio.wait([call])
    assert levels_of(common, caplog) == [logging.WARNING] * 3
    assert levels_of(rare, caplog) == [logging.WARNING]
    assert caplog.text.count("raised OSError: no response") == 10


@virtual_time
async def test_many_failed_threads_lose_no_lock_although_tracebacks_are_slow_to_render(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def render_slowly(record: logging.LogRecord) -> bool:
        if record.exc_info:
            pause(TTL / 5)  # rich takes up to 3 s, which is a fifth of the default ttl
        return True

    async def write(name: str, disk: Disk) -> None:
        async with FencedLock(store, name, ttl=TTL) as term:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(5):
                    await term.to_thread(disk.write)
            await asyncio.sleep(TTL)

    monkeypatch.setattr(caplog.handler, "filters", [render_slowly])
    store = MemoryStore()
    disks = [Disk() for _ in range(20)]
    writes = asyncio.gather(*(write(str(number), disk) for number, disk in enumerate(disks)))
    await advance(0.1)
    for disk, error in zip(disks, cycle([OSError, EOFError, ValueError])):
        disk.error = error("no response")
        disk.responds.set()
    await writes
    assert caplog.text.count("in write") == 9


@virtual_time
async def test_exception_that_cannot_be_formatted_does_not_replace_the_cancellation(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    class ApiError(Exception):
        def __getattr__(self, field: str) -> object:
            raise KeyError(field)  # `traceback` asks for `__notes__`

    disk.error = ApiError("over quota")
    async with lock as term:
        call = asyncio.create_task(term.to_thread(disk.write))
        await advance(0.1)
        call.cancel()
        disk.responds.set()
        await asyncio.wait([call])
    assert call.cancelled()
    assert "raised ApiError: over quota" in caplog.text


@virtual_time
async def test_exception_that_reaches_the_caller_is_not_logged(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    disk.responds.set()
    async with lock as term:
        with pytest.raises(OSError, match="full"):
            await term.to_thread(disk.write)
    assert not caplog.records


@virtual_time
async def test_failed_check_of_the_term_is_not_logged(disk: Disk, caplog: pytest.LogCaptureFixture) -> None:
    def read_and_check() -> None:
        disk.read()
        term.check()

    faults = Faults(MemoryStore())
    term = await FencedLock(faults, "a", ttl=TTL).acquire()
    term.start_soon(term.to_thread, read_and_check)
    await eventually(lambda: disk.is_busy, PATIENCE)
    faults.partition()
    await advance(1)
    disk.responds.set()
    assert not await term.release()
    assert "cancelled call" not in caplog.text


# Hangs


@virtual_time
async def test_leader_reports_a_hung_thread_one_ttl_after_its_timeout_and_keeps_the_lock(
    disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    store = MemoryStore()
    async with Elector(store, "a", ttl=TTL).lead() as term:
        term.start_soon(read_with_timeout, term, disk)
        await advance(0.9)
        assert not caplog.records
        await advance(0.2)
        assert "give its blocking calls their own timeouts" in caplog.text
        await advance(2)
        assert term.is_valid and await is_held(store)
        disk.responds.set()
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


@virtual_time
async def test_hung_thread_is_reported_during_a_long_graceful_shutdown(
    disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    async with Elector(MemoryStore(), "a", ttl=TTL, shutdown_timeout=10 * TTL).lead() as term:
        term.start_soon(read_with_timeout, term, disk)
        term.resign()
        await advance(1.2)
        disk.responds.set()
    assert HUNG in caplog.text


@virtual_time
async def test_warnings_about_hung_threads_are_limited_for_each_term(
    disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    store = MemoryStore()
    async with FencedLock(store, "a", ttl=TTL) as busy, FencedLock(store, "b", ttl=TTL) as other:
        for term in [busy] * 10 + [other]:
            term.start_soon(read_with_timeout, term, disk)
        await advance(1.2)
        disk.responds.set()
    assert caplog.text.count(f"a: {HUNG}") == 3
    assert caplog.text.count(f"b: {HUNG}") == 1


@virtual_time
async def test_thread_that_returns_soon_after_its_timeout_is_not_reported(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    async with lock as term:
        term.start_soon(read_with_timeout, term, disk)
        await advance(0.5)
        disk.responds.set()
        await asyncio.sleep(2 * TTL)  # a timer that has outlived the thread would fire now
    assert not caplog.records


@virtual_time
async def test_long_thread_that_was_not_cancelled_is_not_reported(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    async with lock as term:
        term.start_soon(term.to_thread, disk.read)
        await advance(3)
        disk.responds.set()
    assert disk.is_busy
    assert not caplog.records


@virtual_time
async def test_overrun_is_not_also_reported_as_a_hung_thread(
    lock: FencedLock, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    term = await lock.acquire()
    term.start_soon(term.to_thread, disk.read)
    await advance(0.1)
    term.resign()
    await advance(2)
    disk.responds.set()
    await term.release()
    assert "the work is still running one ttl after it was cancelled" in caplog.text
    assert HUNG not in caplog.text
