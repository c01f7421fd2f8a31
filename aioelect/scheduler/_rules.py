"""How a job's record changes. There is no I/O here."""

from dataclasses import replace
from datetime import datetime, timedelta

from aioelect.scheduler._job import Job, Result
from aioelect.scheduler._record import Attempt, LastRun, Record
from aioelect.scheduler._schedules import latest

_REPEATS_AFTER_CRASHES = 3  # the job itself may be what kills its process
_SUSPECT_AFTER_CRASHES = 2
_MAX_DOUBLINGS = 6
_MAX_ERROR_LENGTH = 500


def adopt(job: Job, record: Record | None, now: datetime) -> Record:
    """Return the record under this instance's schedule. A new schedule counts from now; an overdue run is kept."""
    if record is None:
        return Record(now, now, str(job.schedule), job.schedule.after(now))
    if record.schedule == str(job.schedule):
        return record
    overdue = record.next_due if record.next_due <= now else None
    return replace(_advance(job, record, now), requested=overdue or record.requested)


def reclaim(job: Job, record: Record, now: datetime) -> Record:
    """Return the record under our schedule, if it waits for a run that only another schedule has.

    An old instance may be the last to write during a deploy, and the next to start would take that run for a missed
    one. The cursor stays, so the run still happens if the old instance is alive.
    """
    if record.next_due <= now < job.schedule.after(record.cursor):
        return _advance(job, record, record.cursor)
    return record


def restore(job: Job, stored: Record | None, remembered: Record) -> Record:
    """Return the stored record, with what we remember if the store has lost it."""
    if stored is None:
        return remembered
    if stored.created <= remembered.created:
        return stored
    # An instance that started after the loss has made a new record, which skips the runs of the outage.
    if not (stored.attempt or stored.last_run):
        return replace(remembered, requested=stored.requested or remembered.requested)
    if not job.catch_up:
        return stored
    # It has begun later runs, too. Repeating those is better than missing the earlier ones.
    cursor = remembered.attempt.due - timedelta.resolution if remembered.attempt else remembered.cursor
    return replace(stored, created=remembered.created, cursor=min(cursor, remembered.cursor))


def seconds_until_due(job: Job, record: Record, now: datetime) -> float:
    """Return how long there is no reason to take the lock."""
    if record.running:  # only by getting its lock do we learn that an attempt has crashed
        return 0.0
    if record.requested and not record.attempt:  # whatever the requester's clock said
        return 0.0
    return (record.next_start(job.schedule.after(record.cursor)) - now).total_seconds()


def is_suspect(record: Record) -> bool:
    """Return whether the unfinished run has crashed so often that the job may be the cause."""
    return record.attempt is not None and record.attempt.crashes >= _SUSPECT_AFTER_CRASHES


def begin(job: Job, record: Record, now: datetime, identity: str, token: int | None) -> Record:
    """Return the record with the attempt that is due."""
    if last := record.attempt:
        attempt = replace(last, started=now, identity=identity, token=token, number=last.number + 1, retry_at=None)
        return replace(record, attempt=attempt)
    if record.requested:
        return replace(record, attempt=Attempt(record.requested, now, identity, token), requested=None)
    due = job.schedule.after(record.cursor) if job.catch_up else latest(job.schedule, now)
    return replace(_advance(job, record, due), attempt=Attempt(due, now, identity, token))


def end(job: Job, record: Record, now: datetime, result: Result) -> Record:
    """Return the record after its running attempt has ended: with a time for the next one, or with the run finished."""
    attempt = record.running
    assert attempt is not None
    error = None if result.error is None else _describe(result.error)[:_MAX_ERROR_LENGTH]
    attempt = replace(attempt, error=error or attempt.error)
    match result.outcome:
        case "interrupted":
            return replace(record, attempt=replace(attempt, retry_at=now))
        case "crashed" if attempt.crashes < _REPEATS_AFTER_CRASHES:
            return replace(record, attempt=replace(attempt, retry_at=now, crashes=attempt.crashes + 1))
        case "failed" | "timed out" if attempt.failures < job.retries:
            pause = timedelta(seconds=job.retry_pause * 2 ** min(attempt.failures, _MAX_DOUBLINGS))
            return replace(record, attempt=replace(attempt, retry_at=now + pause, failures=attempt.failures + 1))
        case "succeeded":
            record = replace(record, last_success=now)
    run = LastRun(
        attempt.due, attempt.started, result.duration, result.outcome, error, attempt.number, attempt.identity
    )
    return replace(record, attempt=None, last_run=run)


def _describe(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):  # its own text only counts the errors
        return "; ".join(map(_describe, error.exceptions))
    return f"{type(error).__name__}: {error}"


def _advance(job: Job, record: Record, to: datetime) -> Record:
    cursor = max(record.cursor, to)
    return replace(record, cursor=cursor, schedule=str(job.schedule), next_due=job.schedule.after(cursor))
