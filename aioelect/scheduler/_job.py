"""A job, and one call of its function."""

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import NamedTuple

from aioelect._core.term import LockTerm
from aioelect._protocols import Term
from aioelect._util import clock, validation
from aioelect._util.tasks import current_task, join
from aioelect.errors import AioelectError
from aioelect.events import Outcome
from aioelect.scheduler._schedules import Schedule


@dataclass(frozen=True, slots=True)
class Run:
    """What a job's function is called with.

    Attributes:
        due: when the run was due or requested, in the schedule's time zone. It is the same in every attempt, so its
            `timestamp()` makes a good idempotency key.
        attempt: counts from 1, across all instances.
        term: this attempt's hold on the job's lock, with its fencing token.
    """

    due: datetime
    attempt: int
    term: Term


class Result(NamedTuple):
    """How an attempt has ended."""

    outcome: Outcome
    duration: float | None
    error: BaseException | None


@dataclass(frozen=True, slots=True)
class Job:
    """The checked arguments of `Scheduler.job()`. Durations are seconds."""

    scheduler: str
    name: str
    function: Callable[..., object]
    takes_run: bool
    schedule: Schedule
    catch_up: bool
    retries: int
    retry_pause: float
    timeout: float | None

    async def call(self, term: LockTerm, due: datetime, attempt: int) -> Result:
        """Run the function as work of the term, and wait until it has ended."""
        run = Run(due.astimezone(self.schedule.tz), attempt, term)
        call = _Call(partial(self.function, run) if self.takes_run else self.function)
        began = clock.now()
        task = term.start_task(partial(call.run, term))
        timed_out = False
        try:
            await asyncio.wait({task}, timeout=self.timeout)
            if timed_out := not task.done():
                term.abort()
        except asyncio.CancelledError:  # a shutdown is cancelling all tasks, but the outcome has to be recorded
            current_task().uncancel()
            term.abort()
        await join(task)

        duration = clock.now() - began
        if timed_out:
            return Result("timed out", duration, TimeoutError(f"the job took longer than {self.timeout:g} s"))
        if term.error:  # of a task that the job has started
            return Result("failed", duration, term.error)
        if call.returned:
            return Result("succeeded", duration, None)
        if term.stopping:
            return Result("interrupted", duration, call.error)
        return Result("failed", duration, call.error or AioelectError("the job was cancelled, but not by aioelect"))


class _Call:
    """Notes how a function has ended. Its task can't tell: that may be cancelled while a thread finishes the job."""

    def __init__(self, function: Callable[[], object]) -> None:
        self.returned = False
        self.error: BaseException | None = None
        self._function = function

    async def run(self, term: LockTerm) -> None:
        try:
            is_async = inspect.iscoroutinefunction(self._function)
            result = self._function() if is_async else await term.to_thread(self._run_sync)
            if inspect.isawaitable(result):  # a lambda may return a coroutine, too
                await result
            self.returned = True
        except (Exception, SystemExit) as error:  # noqa: BLE001 - recorded and logged; the other jobs go on
            self.error = error

    def _run_sync(self) -> object:
        result = self._function()
        self.returned = not inspect.isawaitable(result)
        return result


def takes_run(function: Callable[..., object]) -> bool:
    """Return whether a function wants a `Run`. Refuse one that can't be a job."""
    validation.function("function", function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise validation.invalid_argument("function", function, "a function without `yield`")
    signature = inspect.signature(function)

    def accepts(*args: object) -> bool:
        try:
            signature.bind(*args)
        except TypeError:
            return False
        return True

    if accepts():  # `def purge(days=30)` keeps its default
        return next(iter(signature.parameters), None) == "run" and accepts(None)
    if not accepts(None):
        raise validation.invalid_argument("function", function, "a function that takes a Run, or no argument")
    return True
