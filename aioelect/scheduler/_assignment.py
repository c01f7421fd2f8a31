"""Decides which instances are responsible for a job, and whose schedule is in effect. This module does no I/O.

A job's record names two candidates. They are the two members that rank highest by rendezvous hashing among those that
define the job. The first is the assignee, which runs the job. The second is the backup, which takes over when a run is
one ttl overdue. The other members are on standby, and send no requests for the job until a candidate leaves.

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
    """Return the record with this member added to the candidates, if it ranks high enough.

    The current schedule stays in effect as long as a candidate uses it, so an aborted deploy changes nothing. A member
    with a different schedule records it as a proposal, and adopts it when no candidate is left. The new schedule then
    applies from the time of the proposal.
    """
    schedule, proposal = str(job.schedule), record.proposal
    others = [key for key in record.candidates if key != me and key in roster.members]
    if proposal and proposal.schedule == schedule != record.schedule and proposal.member not in roster.members:
        # The proposer may only have dropped out of the group during a store outage, so keep its start time.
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
    candidates = tuple(sorted([me, *others], key=lambda key: roster.rank(key, job.name), reverse=True)[:_CANDIDATES])
    if me not in candidates and me not in record.candidates:
        return record
    return replace(record, candidates=candidates, proposal=proposal)


def withdraw(record: Record, me: str) -> Record:
    """Return the record without a member that has removed the job."""
    proposal = None if record.proposal and record.proposal.member == me else record.proposal
    return replace(record, candidates=tuple(key for key in record.candidates if key != me), proposal=proposal)


def assignee(record: Record) -> str | None:
    """Return the member that runs the job. After a failure this is the other candidate, in case the host is faulty."""
    return min(record.candidates, key=lambda key: key == record.failed_on, default=None)
