"""Calling a job's function while the job's lock is held, and classifying the outcome."""

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from aioelect._core.term import LockTerm
from aioelect._util import clock
from aioelect._util.tasks import current_task, join
from aioelect.errors import AioelectError
from aioelect.events import Outcome
from aioelect.scheduler._job import Job, Run


class Result(NamedTuple):
    """The outcome of an attempt."""

    outcome: Outcome
    duration: float | None
    error: BaseException | None


async def call_job(job: Job, run: Run, term: LockTerm, is_shutting_down: Callable[[], bool]) -> Result:
    """Run the job's function, and wait until it has ended."""
    call = _Call(partial(job.function, run) if job.takes_run else job.function)
    began = clock.now()
    finished = term.start_task(partial(call.run, term))
    timed_out = all_cancelled = False
    try:
        await asyncio.wait({finished}, timeout=job.timeout)
        timed_out = not finished.done()
    except asyncio.CancelledError:  # a shutdown is cancelling all tasks, but the outcome has to be recorded
        current_task().uncancel()
        all_cancelled = True
    if timed_out or all_cancelled:
        term.abort()
    await join(finished)

    duration = clock.now() - began
    if timed_out:
        return Result("timed out", duration, TimeoutError(f"the job took longer than {job.timeout:g} s"))
    if term.error:  # raised by a task that the job started with `start_soon()`
        return Result("failed", duration, term.error)
    if call.returned:
        return Result("succeeded", duration, None)
    if all_cancelled or is_shutting_down() or not term.is_valid:
        return Result("interrupted", duration, call.error)
    return Result("failed", duration, call.error or AioelectError("the job was cancelled before it had finished"))


class _Call:
    """Records whether a function returned or raised.

    The state of its task can't be used for that, because the task may be cancelled while its thread runs to completion.
    """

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
        except (Exception, SystemExit) as error:  # noqa: BLE001 - recorded and logged by the caller
            self.error = error

    def _run_sync(self) -> object:
        result = self._function()
        self.returned = not inspect.isawaitable(result)
        return result
