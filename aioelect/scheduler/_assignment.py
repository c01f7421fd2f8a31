"""Which instances follow a job, and whose schedule is in force. There is no I/O here.

A job's record names two candidates: of the members that have the job, those that rank highest by rendezvous hashing.
The first is the assignee, and runs the job. The second is the backup, and steps in when a run is a ttl overdue. The
other members stand by: they send no requests for the job until a candidate that they know of has gone.

The assignment is only a plan. What prevents overlapping and repeated runs is the job's lock and its record.
"""

from dataclasses import replace
from datetime import datetime

from aioelect._group.roster import Roster
from aioelect.scheduler import _rules
from aioelect.scheduler._job import Job
from aioelect.scheduler._record import Proposal, Record

_CANDIDATES = 2


def assign(job: Job, record: Record, roster: Roster, me: str, *, since: datetime, now: datetime) -> Record:
    """Return the record with this member among the candidates, if it belongs there.

    The schedule in force stays for as long as a candidate has it, so a deploy that is aborted changes nothing. A member
    with another schedule proposes it, and adopts it when no candidate is left. Its runs then count from the proposal.
    """
    schedule, proposal = str(job.schedule), record.proposal
    others = [key for key in record.candidates if key != me and key in roster.members]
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
    """Return the record without a member that no longer has the job."""
    proposal = None if record.proposal and record.proposal.member == me else record.proposal
    return replace(record, candidates=tuple(key for key in record.candidates if key != me), proposal=proposal)


def assignee(record: Record) -> str | None:
    """Return who runs the job. After a failure it is the other candidate, in case the instance is at fault."""
    return min(record.candidates, key=lambda key: key == record.failed_on, default=None)
