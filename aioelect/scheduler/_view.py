"""`View`: one instance's copy of a job's record."""

import logging
import math
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from aioelect._core.context import LockContext
from aioelect._core.names import job_lock_name
from aioelect._core.protocols import Hint
from aioelect._services.records import Records
from aioelect._util.log import log_throttled
from aioelect.instrumentation import JobScheduled, JobUnscheduled
from aioelect.scheduler import _assignment, _rules
from aioelect.scheduler._job import Job
from aioelect.scheduler._record import Record, decode, encode, record_name
from aioelect.scheduler._schedules import utc_now


class Version(NamedTuple):
    """A record, and the text that a compare-and-set must expect in order to replace it.

    If `restored` is true, the store has lost data, and `record` is our copy, which has to be written back.
    """

    record: Record
    text: str | None
    restored: bool = False


class View:
    """Reads and writes the record of one job, and reports its changes as events.

    Other objects may read the attributes, but only this class changes them.

    Args:
        on_missing: called when the record has to be created or restored.

    Attributes:
        context: the context of the job's lock.
        latest: the last version that was seen in the store, or None if the job has never been seen there.
        removed: whether the job has been removed from this instance.
        was_candidate: whether this instance has ever been responsible for the job.
    """

    def __init__(
        self, job: Job, scheduler: LockContext, records: Records, me: str, on_missing: Callable[[], None]
    ) -> None:
        self.job = job
        self.scheduler = scheduler.name
        self.name = record_name(scheduler.name, job.name)
        self.context = replace(scheduler, name=job_lock_name(scheduler.name, job.name))
        self.latest: Version | None = None
        self.removed = False
        self.was_candidate = False
        self._records = records
        self._me = me
        self._on_missing = on_missing
        self._watch: ExitStack | None = None
        self._reported: JobScheduled | None = None

    @property
    def is_candidate(self) -> bool:
        """Whether this instance is responsible for the job, either as the one that runs it or as the backup."""
        return self.latest is not None and self._me in self.latest.record.candidates

    def replace_job(self, job: Job) -> None:
        """Use a new definition of the job."""
        self.job = job

    def close(self, *, removed: bool = False) -> None:
        """Stop watching the record, and report that this instance is no longer responsible for the job."""
        self.removed |= removed
        self.watch(None)
        self._report_unscheduled()

    def seconds_until_due(self, record: Record) -> float:
        """Return the seconds until this instance should acquire the job's lock."""
        if self._me not in record.candidates or record.schedule != str(self.job.schedule):
            return math.inf
        lag = 0.0 if _assignment.assignee(record) == self._me else self.context.ttl
        return _rules.seconds_until_due(record, utc_now(), lag)

    async def read(self) -> Version:
        """Read the record. If the store has lost it or has an older one, return our copy instead."""
        text = await self._records.read(self.name)
        copy = self.latest
        if copy and text == copy.text:
            return copy
        record = _rules.align(self.job, decode(self.name, text))
        # Only candidates watch the record, so the copies of other instances may be out of date.
        if copy and record.revision < copy.record.revision and self.is_candidate and not self.removed:
            self._on_missing()
            return Version(copy.record, text, restored=True)
        if record.schedule is None:
            self._on_missing()
        return self._remember(Version(record, text))

    async def write(self, record: Record, expected: str | None) -> bool:
        """Write the record if its stored text is `expected`, and return whether it was written."""
        record = replace(record, revision=record.revision + 1)
        text = encode(record)
        written = await self._records.write(self.name, text, expected=expected)
        if written:
            self._remember(Version(record, text))
        return written

    def watch(self, hint: Hint | None) -> None:
        """Call `hint` whenever the record may have changed, or stop doing so if it is None."""
        if hint and self._watch is None:
            self._watch = ExitStack()
            self._watch.enter_context(self._records.watch(self.name, hint))
        elif self._watch and not hint:
            self._watch.close()
            self._watch = None

    def report_scheduled(self, record: Record) -> None:
        """Emit `JobScheduled`, unless nothing has changed since the last one."""
        name = self.context.name
        job = self.job.name
        event = JobScheduled(name, "job", self.scheduler, job, record.next_start, record.last_success, record.paused)
        if event != self._reported and not self.removed:
            self._reported = event
            self.context.emit(event)

    def _report_unscheduled(self) -> None:
        if self._reported:
            self._reported = None
            self.context.emit(JobUnscheduled(self.context.name, "job", self.scheduler, self.job.name))

    def _remember(self, version: Version) -> Version:
        if version.record.schedule is None:
            return version
        self.latest = version
        if self.is_candidate:
            self.was_candidate = True
            self.report_scheduled(version.record)
        else:
            self._report_unscheduled()
        if problem := _rules.clock_problem(version.record, utc_now()):
            log_throttled(self.context.traffic, "clock", logging.WARNING, "%s: %s", self.context.name, problem)
        return version
