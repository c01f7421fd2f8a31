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
from aioelect.scheduler._record import Proposal, Record

_CANDIDATES = 2


def assign(job: Job, record: Record, roster: Roster, me: str, *, since: datetime, now: datetime) -> Record:
    """Return the record with the member `me` as the job's assignee or backup, if it ranks high enough.

    The stored schedule stays in effect as long as the assignee or the backup uses it, so an aborted deploy changes
    nothing. If `me` has a different schedule, it only records that schedule as a proposal. When no assignee or backup
    with the old schedule is left, the new schedule takes effect, backdated to the time of the proposal.
    """
    schedule, proposal = str(job.schedule), record.proposal
    others = [key for key in record.candidates if key != me and key in roster.members]
    if proposal and proposal.schedule == schedule != record.schedule and proposal.member not in roster.members:
        # The member that proposed our schedule may only have dropped out of the group during a store outage. Take over
        # its proposal, so that the time from which the schedule applies is kept.
        proposal = replace(proposal, member=me)
    if proposal and (
        proposal.member not in roster.members or (proposal.member == me and proposal.schedule != schedule)
    ):
        proposal = None
    if record.schedule != schedule:
        if others:
            candidates = tuple(key for key in record.candidates if key != me)
            return replace(record, candidates=candidates, proposal=proposal or Proposal(schedule, since, me))
        if proposal and proposal.schedule == schedule:
            since = min(since, proposal.since)
        record, proposal = _rules.adopt(job, record, since, now), None
    record = _rules.backdate(job, record, since)
    candidates = tuple(sorted([me, *others], key=lambda key: roster.rank(key, job.name), reverse=True)[:_CANDIDATES])
    if me not in candidates and me not in record.candidates:
        return record
    return replace(record, candidates=candidates, proposal=proposal)


def withdraw(record: Record, me: str) -> Record:
    """Return the record with `me` no longer the job's assignee or backup, and without any schedule it proposed."""
    proposal = None if record.proposal and record.proposal.member == me else record.proposal
    return replace(record, candidates=tuple(key for key in record.candidates if key != me), proposal=proposal)


def assignee(record: Record) -> str | None:
    """Return the ID of the member that should run the job, or None if no member is responsible for it.

    This is the higher ranked of the two responsible members. If the job's latest failure happened on that member, the
    other one is chosen, in case the host is faulty.
    """
    return min(record.candidates, key=lambda key: key == record.failed_on, default=None)
