"""The events that locks, electors and schedulers pass to their `listeners`.

A listener is a function that takes one event. It runs in the event loop, so it must not block. If it raises an
exception or returns a coroutine, the error is logged, and the lock is not affected.

These events are provisional: they may change in any minor version.

`TermStarted`, `TermEnded` and `LeaderChanged` are not passed to listeners. They come from `async for event in elector`,
and you import them from `aioelect` itself.

Examples:
    >>> async with FencedLock(redis, "stock", listeners=[lambda event: print(type(event).__name__)]):
    ...     pass
    Acquired
    Ended
"""

from asyncio import CancelledError
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from aioelect._term import Term
from aioelect.errors import LeaseLost, LossReason, NotAcquired, StoreError

__all__ = [
    "AcquireFailed",
    "Acquired",
    "AlreadyLost",
    "CampaignChanged",
    "EndReason",
    "Ended",
    "Event",
    "JobEnded",
    "JobScheduled",
    "JobUnscheduled",
    "Kind",
    "Listener",
    "Lost",
    "Outcome",
    "Renewed",
    "RequestFailed",
    "RequestType",
    "WorkFailed",
    "WorkOverran",
]

Kind = Literal["lock", "semaphore", "election", "partition", "job"]
EndReason = Literal["released", "lapsed"] | LossReason
Outcome = Literal["succeeded", "failed", "timed out", "interrupted", "crashed", "cancelled", "missed"]
"""How an attempt at a scheduled job has ended. See `JobEnded`."""
RequestType = Literal["acquire", "renew", "release", "holder", "record"]


@dataclass(frozen=True, slots=True)
class Event:
    """Base class of all events.

    Attributes:
        name: the name of the lock.
        kind: what the lock is used for: "lock", "semaphore", "election", "partition" or "job".
    """

    name: str
    kind: Kind


Listener = Callable[[Event], object]


@dataclass(frozen=True, slots=True)
class Acquired(Event):
    """A lock has been acquired. This starts a term, which is the period during which the lock is held.

    Attributes:
        waited: how long the acquisition took, in seconds.
        failover: if the previous holder's lock expired, the approximate number of seconds since its last renewal.
            Otherwise None. This is known only to an instance that was already waiting, and not on etcd. A slow store
            can make a release look like an expiry.
    """

    term: Term
    waited: float
    failover: float | None


@dataclass(frozen=True, slots=True)
class AcquireFailed(Event):
    """An acquisition has ended without the lock.

    Attributes:
        error: `NotAcquired` if others held the lock, a `StoreError` if the store failed, or `CancelledError` if the
            caller was cancelled, for example by a timeout or because its elector was stopped.
    """

    error: NotAcquired | StoreError | CancelledError


@dataclass(frozen=True, slots=True)
class Renewed(Event):
    """The store has confirmed a renewal.

    Attributes:
        held: the time since the acquisition, in seconds.
    """

    term: Term
    held: float


@dataclass(frozen=True, slots=True)
class RequestFailed(Event):
    """A request to the store has failed.

    Attributes:
        request: the type of request: "acquire", "renew", "release", "holder" or "record".
        error: why the request failed.
        failures: the number of consecutive failures, including this one.
    """

    request: RequestType
    error: StoreError
    failures: int


@dataclass(frozen=True, slots=True)
class Lost(Event):
    """A lock has been lost, and its work is being cancelled. An `Ended` event follows when the work has finished.

    A `Lease` from `acquire()` that is left to expire produces only the `Ended` event.
    """

    term: Term
    error: LeaseLost


@dataclass(frozen=True, slots=True)
class Ended(Event):
    """The lock has been released or lost, and all the work that ran under it has finished.

    Attributes:
        held: the time from the acquisition to the end of the work, in seconds.
        reason: "released", "lapsed" if a `Lease` from `acquire()` was left to expire, or the `reason` of the
            `LeaseLost` error if the lock was lost.
    """

    term: Term
    held: float
    reason: EndReason


@dataclass(frozen=True, slots=True)
class AlreadyLost(Event):
    """A release has found that the lock was already lost. Another holder may have worked at the same time.

    This event precedes `Ended`, unless the store is slow, or you release a term from `acquire()` after it has expired.
    """

    term: Term


@dataclass(frozen=True, slots=True)
class WorkFailed(Event):
    """A leader's work, or a task started with `start_soon()`, has raised an exception or awaited a cancelled task."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class WorkOverran(Event):
    """Work is still running one ttl after it was cancelled.

    aioelect stops renewing the lock, so it expires. The exception is the lock of a scheduled job, which is still
    renewed so that the next run waits.
    """

    term: Term


@dataclass(frozen=True, slots=True)
class CampaignChanged(Event):
    """This instance has started or stopped campaigning, which means competing to be the leader of an election.

    Attributes:
        active: True if the campaign has started, and False if it has stopped.
        ttl: the ttl of the election, in seconds.
    """

    active: bool
    ttl: float


@dataclass(frozen=True, slots=True)
class JobScheduled(Event):
    """A job's `next_run`, `last_success` or `paused` changed, or this instance became responsible for the job.

    Only two instances report this event: the one that the job is assigned to, and its backup.

    Attributes:
        next_run: when the next run or retry is due. Ignore it while the job is paused.
        last_success: when a run last succeeded, or None if none has.
        paused: whether the job is paused.
    """

    scheduler: str
    job: str
    next_run: datetime
    last_success: datetime | None
    paused: bool


@dataclass(frozen=True, slots=True)
class JobUnscheduled(Event):
    """This instance is no longer responsible for a job, so its last `JobScheduled` event is out of date.

    This happens when the job moves to other instances, when it is removed, and when the scheduler stops.
    """

    scheduler: str
    job: str


@dataclass(frozen=True, slots=True)
class JobEnded(Event):
    """An attempt to run a job has ended, and this instance has recorded the outcome in the store.

    Attributes:
        due: when the run was due.
        attempt: the number of the attempt, starting at 1.
        outcome: "succeeded", "failed", "timed out", "cancelled" (on request), "interrupted" (by a shutdown), "missed"
            (because of `misfire_grace`) or "crashed". An attempt has crashed if its instance died or lost the lock
            before the function returned. In that case, the next holder of the lock reports this event.
        duration: how long the attempt took, in seconds. None if it crashed or the run was missed.
        error: the exception that ended the attempt, if any.
        final: True if the run is finished, and False if it will be retried.
    """

    scheduler: str
    job: str
    due: datetime
    attempt: int
    outcome: Outcome
    duration: float | None
    error: BaseException | None
    final: bool
