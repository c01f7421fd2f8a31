"""The cleanup of a leader's or a partition's work: `shield_cleanup`, and the warning that is logged without it."""

import asyncio
import gc
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from functools import partial, wraps
from typing import Any

import pytest

from aioelect import (
    ConfigurationError,
    Elector,
    FencedLock,
    LeaseLost,
    Partitions,
    Term,
    UsageError,
    shield_cleanup,
)
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.virtual import forever, ignore_cancellation, is_held, stopwatch

Work = Callable[[Term], Awaitable[object] | AsyncIterator[None]]

INTERRUPTED = "cancelled during its cleanup"

each_ending = pytest.mark.parametrize("ending", ["resignation", "loss", "failed task"])


@dataclass
class Instance:
    """An elector or a single partition, with the default ttl of 15 s and shutdown_timeout of 8 s."""

    kind: str
    faults: Faults = field(default_factory=lambda: Faults(MemoryStore()))
    terms: list[Term] = field(default_factory=list)

    def running(self, work: Work) -> AbstractAsyncContextManager[Elector | Partitions]:
        """Run `work` in the first term. Later terms are idle."""

        def start(term: Term) -> Awaitable[object] | AsyncIterator[None]:
            self.terms.append(term)
            return work(term) if len(self.terms) == 1 else forever()

        if self.kind == "elector":
            return Elector(self.faults, "a").running(start)
        return Partitions(self.faults, "a", count=1).running(lambda partition: start(partition.term))

    async def end_term(self, ending: str) -> None:
        """Wait until the first term has begun, and then end it."""

        async def fail() -> None:
            raise KeyError

        await asyncio.sleep(1)
        (term,) = self.terms
        if ending == "resignation":
            term.resign()
        elif ending == "loss":
            await self.faults.lose(term)
        else:
            term.start_soon(fail)

    async def run_one_term(self, work: Work, ending: str) -> None:
        async with self.running(work):
            await self.end_term(ending)
            await asyncio.sleep(100)
            assert len(self.terms) == 2


@pytest.fixture(params=["elector", "partitions"])
def instance(request: pytest.FixtureRequest) -> Instance:
    return Instance(request.param)


# With the decorator


@each_ending
@pytest.mark.parametrize("setup", [0, 1000], ids=["after the yield", "before the yield"])
@virtual_time
async def test_shielded_cleanup_runs_to_its_end_before_the_next_term_starts(
    instance: Instance, ending: str, setup: float, caplog: pytest.LogCaptureFixture
) -> None:
    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        try:
            await asyncio.sleep(setup)
            yield
        finally:
            for _step in range(3):
                await asyncio.sleep(4)
                terms_so_far.append(len(instance.terms))

    terms_so_far: list[int] = []
    await instance.run_one_term(work, ending)
    assert terms_so_far == [1, 1, 1]
    assert "the work was cancelled" not in caplog.text


@each_ending
@virtual_time
async def test_cancellation_during_the_cleanup_of_a_failed_setup_is_reported_with_its_exception(
    instance: Instance, ending: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def connect() -> None:
        raise OSError("the database is gone")

    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        try:
            await connect()
            yield
        finally:
            await asyncio.sleep(20)

    await instance.run_one_term(work, ending)
    assert "restart this process" in caplog.text
    assert "OSError: the database is gone" in caplog.text


@virtual_time
async def test_lock_is_kept_during_a_shielded_cleanup_after_a_step_down() -> None:
    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        yield
        await asyncio.sleep(20)

    store = MemoryStore()
    async with Elector(store, "a").running(work) as leader:
        await asyncio.sleep(1)
        async with Elector(Faults(store), "a") as follower:
            elapsed = stopwatch()
            await leader.request_step_down()
            await follower.wait_elected()
            assert elapsed() == 20


@virtual_time
async def test_cancellation_of_run_is_raised_after_the_shielded_cleanup_and_the_release() -> None:
    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        yield
        await asyncio.sleep(10)

    store = MemoryStore()
    elapsed = stopwatch()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await Elector(store, "a").run(work)
    assert elapsed() == 11
    assert not await is_held(store)


@virtual_time
async def test_tasks_of_the_term_are_cancelled_during_a_shielded_cleanup(instance: Instance) -> None:
    async def task() -> None:
        try:
            await forever()
        finally:
            order.append("task")

    @shield_cleanup
    async def work(term: Term) -> AsyncIterator[None]:
        term.start_soon(task)
        yield
        await asyncio.sleep(10)
        order.append("cleanup")

    order: list[str] = []
    await instance.run_one_term(work, "resignation")
    assert order == ["task", "cleanup"]


@virtual_time
async def test_shielded_cleanup_that_does_not_end_is_an_overrun(
    instance: Instance, caplog: pytest.LogCaptureFixture
) -> None:
    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        yield
        await may_end.wait()

    may_end = asyncio.Event()
    async with instance.running(work) as service:
        await instance.end_term("resignation")
        await asyncio.sleep(100)
        assert "the work is still running one ttl after it was cancelled" in caplog.text
        assert not service.health().live
        assert [await is_held(instance.faults, term.name) for term in instance.terms] == [False]
        may_end.set()
        await asyncio.sleep(10)
        assert service.health().live and service.health().leading


@each_ending
@pytest.mark.parametrize("setup", [0, 1000], ids=["after the yield", "before the yield"])
@virtual_time
async def test_exception_of_a_shielded_cleanup_is_logged(
    instance: Instance, ending: str, setup: float, caplog: pytest.LogCaptureFixture
) -> None:
    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        try:
            await asyncio.sleep(setup)
            yield
        finally:
            await asyncio.sleep(10)
            raise OSError("the broker is gone")

    await instance.run_one_term(work, ending)
    assert "OSError: the broker is gone" in caplog.text


@each_ending
@pytest.mark.parametrize("setup", [0, 1000], ids=["after the yield", "before the yield"])
@virtual_time
async def test_timeouts_tasks_threads_and_locks_work_in_a_shielded_cleanup(
    instance: Instance, ending: str, setup: float
) -> None:
    @shield_cleanup
    async def work(term: Term) -> AsyncIterator[None]:
        try:
            await asyncio.sleep(setup)
            yield
        finally:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(9):
                    await forever()
            results.extend(await asyncio.gather(asyncio.sleep(1, "first"), asyncio.sleep(2, "second")))
            await term.to_thread(time.sleep, 0)
            with pytest.raises(LeaseLost):
                async with FencedLock(instance.faults, "inner") as inner:
                    await instance.faults.lose(inner)
                    await forever()
            await asyncio.sleep(2)
            results.append("end")

    results: list[str] = []
    await instance.run_one_term(work, ending)
    assert results == ["first", "second", "end"]


@virtual_time
async def test_shielded_cleanup_cannot_release_its_term(instance: Instance) -> None:
    @shield_cleanup
    async def work(term: Term) -> AsyncIterator[None]:
        yield
        await asyncio.sleep(10)
        with pytest.raises(UsageError, match="resign"):
            await term.release()
        still_valid.append(term.is_valid)

    still_valid: list[bool] = []
    await instance.run_one_term(work, "resignation")
    assert still_valid == [True]


@virtual_time
async def test_method_with_another_decorator_can_be_shielded_and_passed_as_a_partial(instance: Instance) -> None:
    def traced(function: Callable[..., AsyncIterator[None]]) -> Callable[..., AsyncIterator[None]]:
        return wraps(function)(lambda *args: function(*args))  # noqa: PLW0108 - `wraps` needs a new function

    class Service(list[str]):
        @shield_cleanup
        @traced
        async def work(self, queue: str, _: Term) -> AsyncIterator[None]:
            yield
            await asyncio.sleep(10)
            self.append(queue)

    service = Service()
    await instance.run_one_term(partial(service.work, "orders"), "loss")
    assert service == ["orders"]


@virtual_time
async def test_term_does_not_keep_the_task_of_shielded_work_alive(instance: Instance) -> None:
    @shield_cleanup
    async def work(_: Term) -> AsyncIterator[None]:
        tasks.append(weakref.ref(asyncio.current_task()))
        yield

    tasks: list[Callable[[], object]] = []
    await instance.run_one_term(work, "resignation")
    gc.collect()
    assert [task() for task in tasks] == [None]


def synchronous_generator(_: Term) -> Any:
    yield


@pytest.mark.parametrize("work", [forever, synchronous_generator, partial(forever, "open sesame"), None])
def test_function_that_is_no_async_generator_cannot_be_shielded(work: Any) -> None:
    with pytest.raises(ConfigurationError, match="needs `async def` and a `yield`") as caught:
        shield_cleanup(work)
    assert "open sesame" not in str(caught.value)


# Without the decorator


async def slow_generator(_: object) -> AsyncIterator[None]:
    yield
    await asyncio.sleep(20)


async def slow_generator_that_suppresses_the_cancellation(_: Term) -> AsyncIterator[None]:
    yield
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(20)


async def slow_generator_in_its_setup(_: Term) -> AsyncIterator[None]:
    try:
        await forever()
        yield
    finally:
        await asyncio.sleep(20)


async def slow_function(_: Term) -> None:
    try:
        await forever()
    finally:
        await asyncio.sleep(20)


async def prompt_generator(_: Term) -> AsyncIterator[None]:
    yield
    await asyncio.sleep(0.5)


async def prompt_function(_: Term) -> None:
    try:
        await forever()
    finally:
        await asyncio.sleep(0.5)


async def generator_in_its_setup(_: Term) -> AsyncIterator[None]:
    await forever()
    yield


async def generator_that_awaits_its_cancelled_task(_: Term) -> AsyncIterator[None]:
    task = asyncio.create_task(forever())
    yield
    task.cancel()
    await task


async def function_that_awaits_its_cancelled_task(_: Term) -> None:
    task = asyncio.create_task(forever())
    try:
        await forever()
    finally:
        task.cancel()
        await task


async def function_that_misses_its_first_cancellation(_: Term) -> None:
    await ignore_cancellation(10)
    await forever()


@each_ending
@pytest.mark.parametrize(
    "work",
    [slow_generator, slow_generator_that_suppresses_the_cancellation, slow_generator_in_its_setup, slow_function],
)
@virtual_time
async def test_interrupted_cleanup_is_reported_once_with_the_remedy(
    instance: Instance, work: Work, ending: str, caplog: pytest.LogCaptureFixture
) -> None:
    await instance.run_one_term(work, ending)
    (record,) = [record for record in caplog.records if INTERRUPTED in record.message]
    assert record.levelname == "WARNING"
    assert record.message.startswith(instance.terms[0].name) and "@aioelect.shield_cleanup" in record.message


@each_ending
@pytest.mark.parametrize(
    "work",
    [
        forever,
        prompt_generator,
        prompt_function,
        generator_in_its_setup,
        generator_that_awaits_its_cancelled_task,
        function_that_awaits_its_cancelled_task,
        function_that_misses_its_first_cancellation,
    ],
)
@virtual_time
async def test_cancellation_that_interrupts_no_cleanup_is_not_reported(
    instance: Instance, work: Work, ending: str, caplog: pytest.LogCaptureFixture
) -> None:
    await instance.run_one_term(work, ending)
    assert INTERRUPTED not in caplog.text


@pytest.mark.parametrize(("ending", "seconds"), [("resignation", 8), ("loss", 1), ("failed task", 5)])
@virtual_time
async def test_cleanup_without_the_decorator_is_cancelled(instance: Instance, ending: str, seconds: float) -> None:
    async def work(_: Term) -> AsyncIterator[None]:
        yield
        elapsed = stopwatch()
        try:
            await forever()
        finally:
            lasted.append(elapsed())

    lasted: list[float] = []
    await instance.run_one_term(work, ending)
    assert lasted == [seconds]


@virtual_time
async def test_warnings_about_interrupted_cleanups_are_throttled_for_each_service(
    caplog: pytest.LogCaptureFixture,
) -> None:
    store = MemoryStore()
    async with Elector(store, "a").running(slow_generator), Partitions(store, "b", count=8).running(slow_generator):
        await asyncio.sleep(1)
    names = [message.partition(":")[0] for message in caplog.messages if INTERRUPTED in message]
    assert names == ["aioelect"] * 3 + ["a"]
