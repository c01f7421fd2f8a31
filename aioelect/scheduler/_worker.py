"""One job on one instance: sleep until a run is due, take the lock, record the attempt, call, record the outcome.

Every instance does this. Those that get the lock after the first one find in the record that nothing is left to do.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from aioelect._core import timing
from aioelect._core.campaign import Campaign
from aioelect._core.retry import Retry
from aioelect._core.settings import Settings
from aioelect._core.store import RecordStore
from aioelect._core.term import LockTerm
from aioelect._util.log import logger
from aioelect._util.tasks import Alarm, join, spawn
from aioelect.errors import LeaseLost, NotHeld, StoreError
from aioelect.events import JobEnded, JobScheduled
from aioelect.scheduler import _rules
from aioelect.scheduler._job import Job, Result
from aioelect.scheduler._record import Attempt, Record, decode, encode
from aioelect.scheduler._schedules import utc_now

T = TypeVar("T")

_MAX_SLEEP = 3600.0  # meanwhile the wall clock may be set, or the machine suspended
_WAKE_EARLY = 1.0  # long timers are imprecise, and an unused connection has to be opened again
_MAX_SKEW = 60.0  # between the clocks of two instances, before we warn


class Worker:
    """Runs a job whenever it is due, until `stop()`. The job's lock and its record have the name in `settings`.

    An instance repeats runs that have crashed twice one at a time, and `suspects` has the job whose turn it is.
    Otherwise a job that kills its process would use up the repeats of all that run beside it.
    """

    def __init__(
        self, job: Job, settings: Settings, store: RecordStore, suspects: set[str], on_missing: Callable[[], None]
    ) -> None:
        self._job = job
        self._settings = settings
        self._store = store
        self._suspects = suspects
        self._on_missing = on_missing
        self._timeout = timing.request_timeout(settings.ttl)
        self._campaign = Campaign(settings, reached=True)
        self._retry = Retry(settings, "record", persistent=True, reached=True)
        self._alarm = Alarm()
        self._text: str | None = None  # the record as last seen, for compare-and-set
        self._record: Record | None = None
        self._reported: JobScheduled | None = None

    def stop(self) -> None:
        """Begin no new attempt, and give the present one `shutdown_timeout` to finish."""
        self._campaign.drain()
        self._alarm.wake_within(0)

    def abort(self) -> None:
        """Cancel the current attempt."""
        self._campaign.abort()
        self.stop()

    def terms(self) -> list[LockTerm]:
        """Return the term of the current attempt."""
        return self._campaign.terms()

    async def run(self) -> None:
        """Follow the record. Cancelling this cancels the job, and waits for the release."""
        job = self._job
        # Report before the first read, so that a job whose record is damaged becomes overdue.
        self._report(_rules.adopt(job, None, utc_now()))
        with self._store.watch_record(self._settings.name, self._alarm.wake_within):
            while not self._campaign.stopped:
                try:
                    await self._step()
                except StoreError as error:
                    await self._alarm.sleep(self._retry.failed(error))
                except Exception:
                    logger.exception("%s: the job could not be run", self._settings.name)  # but the others go on
                    await self._alarm.sleep(self._settings.ttl)

    async def _step(self) -> None:
        record, now = await self._read(), utc_now()
        self._retry.succeeded()
        left = _rules.seconds_until_due(self._job, record, now)
        if record.next_due > now:  # if that is by another schedule, we reclaim the record then
            left = min(left, (record.next_due - now).total_seconds())
        if self._must_give_way(record):
            await self._alarm.sleep(self._settings.ttl)
        elif left > 0:
            await self._alarm.sleep(min(left - _WAKE_EARLY, _MAX_SLEEP) if left > 2 * _WAKE_EARLY else left)
        elif term := await self._campaign.win():
            with self._campaign.leading(term):
                # The term waits for this task but can't cancel it, so even a shutdown records the outcome first.
                task = spawn(self._attempt(term))
                term.start_soon(join, task)
                try:
                    await join(task, on_cancel=term.abort)
                finally:
                    await term.end()
                task.result()

    def _must_give_way(self, record: Record) -> bool:
        return _rules.is_suspect(record) and bool(self._suspects - {self._job.name})

    # Under the lock

    async def _attempt(self, term: LockTerm) -> None:
        try:
            if attempt := await self._keep_trying(term, partial(self._begin, term)):
                result = await self._job.call(term, attempt.due, attempt.number)
                await self._end(term, attempt, result)
        except (LeaseLost, NotHeld):
            pass  # the next holder finds the attempt unfinished, and repeats it
        finally:
            self._suspects.discard(self._job.name)

    async def _begin(self, term: LockTerm) -> Attempt | None:
        """Record the attempt that is due, if there still is one."""
        while not term.stopping:
            record, now = await self._read(), utc_now()
            if attempt := record.running:
                if attempt.token == term.granted.token:  # our own write, whose reply was lost
                    return attempt
                await term.renew()  # or is it we who have lost the lock?
                error = LeaseLost(f"{attempt.identity} died or lost the lock during the run", name=term.name)
                await self._end(term, attempt, Result("crashed", None, error))
                continue
            if self._campaign.stopped or self._must_give_way(record):
                break
            if _rules.seconds_until_due(self._job, record, now) > 0:
                break
            if _rules.is_suspect(record):
                self._suspects.add(self._job.name)
            if await self._write(begun := _rules.begin(self._job, record, now, term.identity, term.granted.token)):
                return begun.attempt
        return None

    async def _end(self, term: LockTerm, attempt: Attempt, result: Result) -> None:
        """Record how an attempt has ended, unless somebody else has."""
        job, ended = self._job, None

        async def write() -> None:
            nonlocal ended
            while (record := await self._read()).running == attempt:
                term.check()
                ended = _rules.end(job, record, utc_now(), result)
                if await self._write(ended):
                    return

        await self._keep_trying(term, write)
        if ended:
            final = ended.attempt is None
            self._settings.emit(
                JobEnded(term.name, "job", job.scheduler, job.name, attempt.due, attempt.number, *result, final)
            )

    async def _keep_trying(self, term: LockTerm, requests: Callable[[], Awaitable[T]]) -> T:
        while True:
            term.check()
            try:
                return await requests()
            except StoreError as error:
                if term.overran and self._campaign.stopped:  # a full Redis renews locks, but takes no record
                    raise
                await asyncio.sleep(min(self._retry.failed(error), timing.renewal_pause(self._settings.ttl)))

    # The record

    async def _read(self) -> Record:
        """Return the record. The first call enters our schedule; later ones restore a record that has vanished."""
        name = self._settings.name
        while True:
            self._text = await self._store.read_record(name, timeout=self._timeout)
            stored = None if self._text is None else decode(name, self._text)
            if stored is None:
                self._on_missing()
            if self._record:
                record = _rules.reclaim(self._job, _rules.restore(self._job, stored, self._record), utc_now())
            else:
                record = _rules.adopt(self._job, stored, utc_now())
            if record == stored or await self._write(record):
                self._remember(record)
                return record

    async def _write(self, record: Record) -> bool:
        """Replace the record that was read last. Return False if it has changed since."""
        name, text = self._settings.name, encode(record)
        if written := await self._store.write_record(name, text, expected=self._text, timeout=self._timeout):
            self._remember(record)
        return written

    def _remember(self, record: Record) -> None:
        if record != self._record:
            self._record = record
            self._report(record)
            if (ahead := (record.cursor - utc_now()).total_seconds()) > _MAX_SKEW:
                logger.warning("%s: its record is %.0f s in the future: check the clocks", self._settings.name, ahead)

    def _report(self, record: Record) -> None:
        job = self._job
        next_run = record.next_start(job.schedule.after(record.cursor))
        event = JobScheduled(self._settings.name, "job", job.scheduler, job.name, next_run, record.last_success)
        if event != self._reported:
            self._reported = event
            self._settings.emit(event)
