"""What aioelect reports to its `listeners`.

A listener is a function that takes one event. It runs in the event loop, so it must not block. If it raises, the error
is logged, and the lock is not affected.

Examples:
    >>> async with FencedLock(redis, "stock", listeners=[lambda event: print(type(event).__name__)]):
    ...     pass
    Acquired
    Ended
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from aioelect._protocols import Term
from aioelect.errors import LeaseLost, LossReason, StoreError

__all__ = [
    "Acquired",
    "CampaignChanged",
    "Ended",
    "Event",
    "JobEnded",
    "JobScheduled",
    "JobUnscheduled",
    "Listener",
    "Lost",
    "Renewed",
    "RequestFailed",
    "WorkFailed",
    "WorkOverran",
]

Kind = Literal["lock", "semaphore", "election", "partition", "job"]
EndReason = Literal["released"] | LossReason
Outcome = Literal["succeeded", "failed", "timed out", "interrupted", "crashed", "cancelled", "missed"]
Request = Literal["acquire", "renew", "release", "holder", "record"]


@dataclass(frozen=True, slots=True)
class Event:
    """Base class of all events.

    Attributes:
        name: the name of the lock.
        kind: what the lock is for: "lock", "semaphore", "election", "partition" or "job".
    """

    name: str
    kind: Kind


Listener = Callable[[Event], object]


@dataclass(frozen=True, slots=True)
class Acquired(Event):
    """A term has begun.

    Attributes:
        waited: seconds that the acquisition took.
        failover: if the previous holder's lock expired, about how many seconds ago it was last renewed. Otherwise None.
    """

    term: Term
    waited: float
    failover: float | None


@dataclass(frozen=True, slots=True)
class Renewed(Event):
    """The store has confirmed a renewal."""

    term: Term


@dataclass(frozen=True, slots=True)
class RequestFailed(Event):
    """A request to the store has failed.

    Attributes:
        request: "acquire", "renew", "release", "holder" or "record".
        failures: how many have failed in a row, including this one.
    """

    request: Request
    error: StoreError
    failures: int


@dataclass(frozen=True, slots=True)
class Lost(Event):
    """A lock is lost, and its work is being cancelled. `Ended` follows when the work is done."""

    term: Term
    error: LeaseLost


@dataclass(frozen=True, slots=True)
class Ended(Event):
    """A term and all its work have ended.

    Attributes:
        held: seconds from the grant to the end of the work.
        reason: "released", or the `reason` of the `LeaseLost`.
        already_lost: True if the release found the lock gone, so another holder may have worked at the same time.
    """

    term: Term
    held: float
    reason: EndReason
    already_lost: bool


@dataclass(frozen=True, slots=True)
class WorkFailed(Event):
    """A leader's work, or a task of `start_soon()`, has raised."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class WorkOverran(Event):
    """Work is still running a ttl after it was cancelled. Its lock is left to expire, unless it is a job's."""

    term: Term


@dataclass(frozen=True, slots=True)
class CampaignChanged(Event):
    """This instance has started (`active`) or stopped campaigning, with a ttl of `ttl` seconds."""

    active: bool
    ttl: float


@dataclass(frozen=True, slots=True)
class JobScheduled(Event):
    """This instance follows a job, and has learned of a change. A job has two such instances, if two are running."""

    scheduler: str
    job: str
    next_run: datetime
    last_success: datetime | None
    paused: bool


@dataclass(frozen=True, slots=True)
class JobUnscheduled(Event):
    """This instance no longer follows a job: others have taken it over, it was removed, or the scheduler stopped."""

    scheduler: str
    job: str


@dataclass(frozen=True, slots=True)
class JobEnded(Event):
    """An attempt at a job's run has ended, and this instance has recorded that.

    Attributes:
        outcome: "succeeded", "failed", "timed out", "cancelled" on request, "interrupted" by a shutdown, "missed"
            because of `misfire_grace`, or "crashed": its instance died or lost the lock, as the next holder reports.
        duration: seconds. None for a crashed or missed run.
        final: False if the run gets another attempt.
    """

    scheduler: str
    job: str
    due: datetime
    attempt: int
    outcome: Outcome
    duration: float | None
    error: BaseException | None
    final: bool
