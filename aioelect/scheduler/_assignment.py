"""Decides which instances are responsible for a job, and whose schedule is in effect. This module does no I/O.

A job's record names up to two instances that are responsible for it, which are called its candidates. They are the two
that rank highest by rendezvous hashing among the instances that define the job. One is the assignee, which runs the
job. The other is the backup, which takes over when a run is one ttl overdue. The remaining instances are on standby,
and send no requests for the job until a candidate leaves.

The assignment is only a plan. The job's lock and its record are what prevent overlapping and duplicate runs.
"""

from dataclasses import replace
from datetime import datetime

from aioelect._group.roster import Roster
from aioelect.scheduler import _rules
from aioelect.scheduler._job import Job
from aioelect.scheduler._record import Record

_CANDIDATES = 2


def assign(job: Job, record: Record, roster: Roster, me: str, now: datetime) -> Record:
    """Return the record with the member `me` as a candidate if it ranks high enough, or `record` if nothing changes.

    The stored schedule stays in effect as long as another candidate uses it, so an aborted deploy changes nothing.
    """
    others = [key for key in record.candidates if key != me and key in roster.members]
    if record.schedule != str(job.schedule):
        if others:
            return withdraw(record, me)
        record = _rules.adopt(job, record, now)
    candidates = tuple(sorted([me, *others], key=lambda key: roster.rank(key, job.name), reverse=True)[:_CANDIDATES])
    if candidates == record.candidates or me not in (*candidates, *record.candidates):
        return record
    return replace(record, candidates=candidates)


def withdraw(record: Record, me: str) -> Record:
    """Return the record with `me` no longer a candidate. Return `record` if it is unchanged."""
    if me not in record.candidates:
        return record
    return replace(record, candidates=tuple(key for key in record.candidates if key != me))


def assignee(record: Record) -> str | None:
    """Return the ID of the member that should run the job, or None if no member is responsible for it.

    This is the higher ranked of the two responsible members. If the job's latest failure happened on that member, the
    other one is chosen, in case the host is faulty.
    """
    return min(record.candidates, key=lambda key: key == record.failed_on, default=None)
