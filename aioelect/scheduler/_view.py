"""`View`: one instance's copy of a job's record, and the updates that this instance makes to the record."""

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from aioelect._core.event_log import log_throttled
from aioelect._core.records import Records
from aioelect._core.settings import Settings
from aioelect._group.roster import Roster
from aioelect._util.log import logger
from aioelect.events import JobScheduled, JobUnscheduled
from aioelect.scheduler import _assignment, _rules
from aioelect.scheduler._group import Group
from aioelect.scheduler._job import Job
from aioelect.scheduler._record import Forgotten, Record, decode, encode, record_name
from aioelect.scheduler._schedules import utc_now


class Version(NamedTuple):
    """A record together with its stored text, which is needed for compare-and-set."""

    record: Record
    text: str


class View:
    """Reads and writes the record of one job. `settings.name` is the name of the job's lock.

    Args:
        on_missing: called when the record has to be created or restored.
    """

    def __init__(
        self,
        job: Job,
        scheduler: str,
        settings: Settings,
        records: Records,
        group: Group,
        on_missing: Callable[[], None],
    ) -> None:
        self.job = job
        self.scheduler = scheduler
        self.name = record_name(scheduler, job.name)
        self.removed = False
        self.latest: Version | None = None
        self.was_candidate = False
        self._settings = settings
        self._records = records
        self._group = group
        self._on_missing = on_missing
        # If our schedule replaces the stored one, it applies from this time.
        self._since = utc_now()
        self._reported: JobScheduled | None = None

    @property
    def is_candidate(self) -> bool:
        """Whether this instance is responsible for the job, either as the one that runs it or as the backup."""
        return self.latest is not None and self._group.me in self.latest.record.candidates

    def replace_job(self, job: Job) -> None:
        """Use a new definition of the job from now on."""
        if str(job.schedule) != str(self.job.schedule):
            self._since = utc_now()
        self.job = job

    def seconds_until_due(self, record: Record) -> float:
        """Return the seconds until this instance should acquire the job's lock."""
        if self._group.me not in record.candidates or record.schedule != str(self.job.schedule):
            return math.inf
        lag = 0.0 if _assignment.assignee(record) == self._group.me else self._settings.ttl
        return _rules.seconds_until_due(record, utc_now(), lag)

    def is_outdated(self) -> bool:
        """Return whether our copy of the record needs an update, for example because an instance joined or left."""
        return self.latest is not None and self._assign(self.latest.record, self._group.roster) != self.latest.record

    async def read(self) -> Version:
        """Read the record, and write it back if it needs an update.

        A missing record is created, or restored from our copy. This instance also adds or removes itself as one of the
        two instances that are responsible for the job.
        """
        name = self.name
        while True:
            text = await self._records.read(name)
            stored = self.latest.record if self.latest and text == self.latest.text else decode(name, text)
            record = self._complete(stored)
            if self.latest and self.latest.record.schedule == str(self.job.schedule) != record.schedule:
                self._since = utc_now()  # our schedule was in effect until now
            members = [*record.candidates, *([record.proposal.member] if record.proposal else [])]
            record = self._assign(record, await self._group.roster_for(members))
            if text is not None and record == stored:
                return self._remember(Version(record, text))
            if self.removed and not isinstance(stored, Record):  # a forgotten job must not be recreated
                return Version(replace(record, attempt=None), "")
            if written := await self.write(record, expected=text):
                return written

    async def write(self, record: Record, *, expected: str | None) -> Version | None:
        """Write the record if its stored text is `expected`. Return None if it has changed in the meantime."""
        text = encode(record)
        if await self._records.write(self.name, text, expected=expected):
            return self._remember(Version(record, text))
        return None

    def report_unreadable(self) -> None:
        """Emit `JobScheduled` with an estimated next run, if the record has never been read successfully.

        Without this event, monitoring would not notice that the job is becoming overdue.
        """
        if self.latest is None:
            self._report(_rules.create(self.job, self._since, None))

    def report_unscheduled(self) -> None:
        """Emit `JobUnscheduled` if this instance had reported that it is responsible for the job."""
        if self._reported:
            self._reported = None
            self._settings.emit(JobUnscheduled(self._settings.name, "job", self.scheduler, self.job.name))

    def _complete(self, stored: Record | Forgotten | None) -> Record:
        if not isinstance(stored, Record):
            self._on_missing()
        # Restore from our copy only if we are responsible for the job. Other instances don't watch the record, so their
        # copies may be out of date.
        if self.latest and self.is_candidate and not isinstance(stored, Forgotten):
            return _rules.restore(self.job, stored, self.latest.record)
        if isinstance(stored, Record):
            return stored
        return _rules.create(self.job, utc_now() if self.latest else self._since, stored)

    def _assign(self, record: Record, roster: Roster) -> Record:
        me = self._group.me
        if self.removed:
            return _assignment.withdraw(record, me)
        record = _assignment.assign(self.job, record, roster, me, since=self._since, now=utc_now())
        if _assignment.assignee(record) == me and record.jitter != (jitter := self.job.delay(self.scheduler)):
            return replace(record, jitter=jitter)
        return record

    def _remember(self, version: Version) -> Version:
        record, previous = version.record, self.latest.record if self.latest else None
        self.latest = version
        if self.is_candidate:
            self.was_candidate = True
            self._report(record)
        else:
            self.report_unscheduled()
        if record != previous:
            self._warn(record, previous)
        return version

    def _warn(self, record: Record, previous: Record | None) -> None:
        name, ours, now = self._settings.name, str(self.job.schedule), utc_now()
        if problem := _rules.clock_problem(record, now):
            logger.warning("%s: %s", name, problem)
        already_logged = previous and previous.schedule == record.schedule and previous.proposal
        if record.schedule != ours and not (self.removed or already_logged):
            message = "%s: this instance has the schedule %r, but %r stays in effect while another instance uses it"
            log_throttled(self._settings.traffic, "schedules", logging.WARNING, message, name, ours, record.schedule)

    def _report(self, record: Record) -> None:
        name, job = self._settings.name, self.job.name
        event = JobScheduled(name, "job", self.scheduler, job, record.next_start, record.last_success, record.paused)
        if event != self._reported and not self.removed:
            self._reported = event
            self._settings.emit(event)
