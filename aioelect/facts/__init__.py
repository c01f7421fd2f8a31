"""What happens, as facts for your observers. Logs, metrics and traces are made from them, too.

An observer is a function that takes one fact. It must not block. If it raises, that is logged, and it is not called
again.

Examples:
    >>> def observer(fact: Fact) -> None:
    ...     if isinstance(fact, TermOver) and fact.outcome is ReleaseOutcome.ALREADY_LOST:
    ...         print("page somebody:", fact.term.name)
    >>> elector = Elector(redis, "scheduler", observers=[observer])  # doctest: +SKIP
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Protocol

__all__ = [
    "AcquisitionFailed",
    "CandidacyBegan",
    "CandidacyFailed",
    "CandidacyOver",
    "Declared",
    "DrainOverrun",
    "EndReason",
    "Fact",
    "FitnessChanged",
    "LongWait",
    "LoopLag",
    "LoopStalled",
    "Observer",
    "ReleaseOutcome",
    "RenewalConfirmed",
    "RenewalFailed",
    "RenewalRecovered",
    "StepDownAsked",
    "StepDownHookFailed",
    "StoreFailed",
    "StoreFailing",
    "StoreRecovered",
    "TermBegan",
    "TermInfo",
    "TermOver",
    "TermStopped",
    "WorkFailed",
    "WorkReturned",
    "WriteRefused",
]


class EndReason(enum.Enum):
    """Why a term ended."""

    RELEASED = "released"  # on purpose: the work had ended, or was stopped first
    EXPIRED = "expired"  # lost: no renewal was confirmed in time
    TAKEN = "taken"  # lost: the store said that it is gone, or that another copy has it
    OVERRUN = "overrun"  # the cancelled work ran on after the drain limit; the lock ends with its ttl
    DROPPED = "dropped"  # `acquire()` without a release, and the term is gone; the lock ends with its ttl


class ReleaseOutcome(enum.Enum):
    """What became of a lock that was released."""

    RELEASED = "released"  # the store confirmed it
    UNCONFIRMED = "unconfirmed"  # the first try got no answer, and then the lock was gone: most likely released by it
    ALREADY_LOST = "already lost"  # the lock had run out, or was taken, while the work went on
    UNKNOWN = "unknown"  # no answer in time: the lock ends with its ttl


class TermInfo(NamedTuple):
    """Which term a fact is about. All of it is safe to show."""

    name: str
    identity: str
    token: int
    id: str
    ttl: float


class Declared(NamedTuple):
    """A lock, an elector or another object for this name was made."""

    name: str
    ttl: float
    role: bool = False  # True for an elector, a semaphore or a partition


class CandidacyBegan(NamedTuple):
    """An elector has begun to compete. It goes on until `CandidacyOver`, also while it leads."""

    name: str
    identity: str


class CandidacyOver(NamedTuple):
    """An elector has stopped competing, for whatever reason."""

    name: str
    identity: str


@dataclass(frozen=True, slots=True)
class TermBegan:
    """A lock, or leadership, was won. Its work may start."""

    term: TermInfo
    waited: float
    failover: float | None  # seconds since the last sign of life of another holder; None: none was seen while waiting
    leads_for: Callable[[], float] = field(repr=False, compare=False)
    """Seconds until the work is stopped if no renewal is confirmed; 0.0 after that. Any thread may call it."""


class AcquisitionFailed(NamedTuple):
    """An attempt to take a lock has failed, or was cancelled. Nothing is left behind."""

    name: str
    identity: str
    waited: float
    reason: str  # "held", "late" (no time was left), "cancelled", or as for `StoreFailed`


class LongWait(NamedTuple):
    """A task has waited for a whole ttl for a lock that this same process holds. It may be waiting for itself."""

    name: str
    identity: str
    waiter: str  # the name of its task
    holder: str  # the names of the tasks inside
    waited: float


class RenewalConfirmed(NamedTuple):
    """A renewal was confirmed."""

    term: TermInfo
    round_trip: float
    life_left: float  # seconds until the work would have been stopped without it


class RenewalFailed(NamedTuple):
    """A renewal got no clear answer. The work goes on."""

    term: TermInfo
    failures: int  # in a row: 1 is the start of an outage
    life_left: float  # seconds until the work is stopped
    cause: str
    reason: str  # as for `StoreFailed`


class RenewalRecovered(NamedTuple):
    """A renewal was confirmed after failed ones."""

    term: TermInfo
    failures: int
    lasted: float


class TermStopped(NamedTuple):
    """The work was told to stop, or ended by itself: `is_leader` is false from here on.

    `cause` says how the lock was lost, or that the current job took longer than the finish limit.
    """

    term: TermInfo
    reason: EndReason
    held: float
    cause: str | None


class DrainOverrun(NamedTuple):
    """Cancelled work still runs after the drain limit. The lock is not released, and this copy doesn't compete."""

    term: TermInfo
    limit: float


class TermOver(NamedTuple):
    """The work has ended, and this process has given up the lock or lost it."""

    term: TermInfo
    reason: EndReason
    outcome: ReleaseOutcome | None  # None: nothing was released
    cause: str | None  # why the release failed


class LoopStalled(NamedTuple):
    """The event loop was blocked for so long that a renewal is overdue. Told when it runs again (`on_stall=`)."""

    term: TermInfo
    seconds: float  # how long, when it was noticed
    stack: str  # where the code was stuck


class StepDownAsked(NamedTuple):
    """Somebody has asked the leader to step down. It does so after its `before_step_down`."""

    term: TermInfo
    to: str | None  # the copy that the next term will be reserved for


class StepDownHookFailed(NamedTuple):
    """`before_step_down` raised, or took longer than the drain limit. The leader steps down all the same."""

    term: TermInfo
    cause: str


class FitnessChanged(NamedTuple):
    """A copy is not ready to lead, or is ready again, by its `ready` function."""

    name: str
    identity: str
    fit: bool
    cause: str


class StoreFailed(NamedTuple):
    """One request got no usable answer."""

    name: str
    request: Literal["acquire", "renew", "release", "attend"]
    reason: str  # a short phrase, such as "timeout", "connection" or "readonly"; there are few


class StoreFailing(NamedTuple):
    """A copy that waits gets no usable answer from the store, and keeps trying."""

    name: str
    identity: str
    candidate: bool  # True for an elector, which never gives up
    cause: str
    reason: str  # as for `StoreFailed`


class StoreRecovered(NamedTuple):
    """A copy that waits gets answers from the store again."""

    name: str
    identity: str
    candidate: bool
    lasted: float


class CandidacyFailed(NamedTuple):
    """An error has ended an elector in the background. You get the error where you leave or follow the elector."""

    name: str
    identity: str
    error: Exception


class WorkFailed(NamedTuple):
    """The work of `running()` has raised. Another copy may lead now. This one competes again after a pause."""

    name: str
    identity: str
    error: Exception
    again_in: float


class WorkReturned(NamedTuple):
    """The work of `running()` has returned. This copy goes on leading, and does nothing."""

    term: TermInfo


class WriteRefused(NamedTuple):
    """A late write of this process was refused, because a newer holder has written.

    Told where the guard was called, which may be another thread.
    """

    name: str
    resource: str  # what it wanted to write to
    token: int
    newest: int


class LoopLag(NamedTuple):
    """How late the event loop served a timer; looked at once a second at most, while a term is held."""

    seconds: float


Fact = (
    Declared
    | CandidacyBegan
    | CandidacyOver
    | CandidacyFailed
    | WorkFailed
    | WorkReturned
    | AcquisitionFailed
    | LongWait
    | TermBegan
    | RenewalConfirmed
    | RenewalFailed
    | RenewalRecovered
    | TermStopped
    | DrainOverrun
    | TermOver
    | StepDownAsked
    | StepDownHookFailed
    | FitnessChanged
    | StoreFailed
    | StoreFailing
    | StoreRecovered
    | WriteRefused
    | LoopLag
    | LoopStalled
)


class Observer(Protocol):
    """A function that is told facts. It is called in the event loop, in order, and must not block."""

    def __call__(self, fact: Fact, /) -> None:
        """Take note of one fact."""
