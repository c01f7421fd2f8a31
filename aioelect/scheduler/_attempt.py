"""The steps under a job's lock: record the attempt, call the job's function, and record the outcome."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from aioelect._core import timing
from aioelect._core.retry import Retry
from aioelect._core.settings import Settings
from aioelect._core.term import LockTerm
from aioelect._util.tasks import join, spawn
from aioelect.errors import LeaseLost, NotHeld, StoreError
from aioelect.events import JobEnded
from aioelect.scheduler import _history, _rules
from aioelect.scheduler._call import Result, call_job
from aioelect.scheduler._job import Run
from aioelect.scheduler._record import Attempt, Record
from aioelect.scheduler._schedules import utc_now
from aioelect.scheduler._view import Version, View

T = TypeVar("T")


class Attempter:
    """Makes at most one attempt at a job while the job's lock is held.

    Args:
        may_begin: returns whether the attempt that is due may start. Even if it returns False, an earlier attempt that
            has crashed is recorded as such.
    """

    def __init__(
        self,
        view: View,
        settings: Settings,
        term: LockTerm,
        *,
        member: str,
        state: object,
        may_begin: Callable[[Record], bool],
        is_shutting_down: Callable[[], bool],
    ) -> None:
        self._view = view
        self._settings = settings
        self._term = term
        self._member = member
        self._state = state
        self._may_begin = may_begin
        self._is_shutting_down = is_shutting_down
        self._job = view.job
        self._retry = Retry(settings, "record", persistent=True, reached=True)

    async def run(self) -> None:
        """Make the attempt. It is shielded from cancellation, so that even a shutdown records the outcome."""
        task = spawn(self._run())
        await join(task)
        task.result()

    async def _run(self) -> None:
        try:
            begun = await self._keep_trying(self._begin)
            if begun and (attempt := begun.record.running):
                run = Run(attempt.due.astimezone(self._job.schedule.tz), attempt.number, self._term, self._state)
                await self._end(attempt, await call_job(self._job, run, self._term, self._is_shutting_down))
        except (LeaseLost, NotHeld):
            pass  # the next holder finds the attempt unfinished, and repeats it

    async def _begin(self) -> Version | None:
        """Record the start of the attempt that is due. Return None if no attempt is due any more."""
        term = self._term
        while not term.stopping:
            record, text = version = await self._view.read()
            if attempt := record.running:
                if attempt.token == term.granted.token:  # our own write, whose reply was lost
                    return version
                # The attempt has crashed only if we really hold the lock, so confirm that with the store first.
                await term.renew()
                error = LeaseLost(f"{attempt.identity} died or lost the lock during the run", name=term.name)
                await self._end(attempt, Result("crashed", None, error))
                continue
            if self._view.seconds_until_due(record) > 0 or not self._may_begin(record):
                break
            self._job = self._view.job
            begun = _rules.begin(self._job, record, utc_now(), term.identity, term.granted.token)
            if written := await self._view.write(begun, expected=text):
                if begun.attempt:
                    return written
                self._report(begun, Result("missed", None, None))
        return None

    async def _end(self, attempt: Attempt, result: Result) -> None:
        """Record the outcome of an attempt, unless another instance has already recorded one."""
        ended = None

        async def write() -> None:
            nonlocal ended
            version = self._view.latest  # this copy is usually up to date, which saves a read
            if version is None or not is_ours(version.record):
                version = await self._view.read()
            while is_ours(version.record):
                self._term.check()
                ended = _rules.end(self._job, version.record, utc_now(), result, self._member)
                if await self._view.write(ended, expected=version.text):
                    return
                version = await self._view.read()

        def is_ours(record: Record) -> bool:
            return record.running is not None and record.running.token == attempt.token

        await self._keep_trying(write)
        if ended:
            self._report(ended, result)

    async def _keep_trying(self, requests: Callable[[], Awaitable[T]]) -> T:
        while True:
            self._term.check()
            try:
                return await requests()
            except StoreError as error:
                # Give up eventually during a shutdown. A Redis that is out of memory still renews locks but rejects
                # writes to records, so this loop would otherwise never end.
                if self._term.overran and self._is_shutting_down():
                    raise
                await asyncio.sleep(min(self._retry.failed(error), timing.renewal_pause(self._settings.ttl)))

    def _report(self, record: Record, result: Result) -> None:
        if retry := record.attempt:
            due, number = retry.due, retry.number
        else:
            (run,) = _history.parse(record.history.partition("\n")[0])
            due, number = run.due, run.attempts
            if run.outcome == "cancelled":
                result = Result("cancelled", result.duration, None)
        scheduler, job, final = self._view.scheduler, self._job.name, retry is None
        self._settings.emit(JobEnded(self._term.name, "job", scheduler, job, due, number, *result, final))
