"""What the store knows about a job: one JSON record, changed only by compare-and-set. Its times are in UTC."""

import json
from dataclasses import asdict, dataclass, fields
from datetime import UTC, datetime
from typing import Any, Literal, TypeVar, get_args, get_origin

from aioelect._util import validation
from aioelect.errors import StoreRejected
from aioelect.events import Outcome

T = TypeVar("T", "Record", "Attempt", "LastRun")


@dataclass(frozen=True, slots=True)
class LastRun:
    """How a job's latest finished run went. Times are in UTC.

    Attributes:
        due: when the run was due.
        started: when its last attempt began.
        duration: the seconds that this attempt took. None after a crash.
        outcome: "succeeded", "failed", "timed out" or "crashed".
        error: the type and text of the exception, or what else went wrong.
        attempts: how many attempts the run had.
        identity: the instance that made the last one.
    """

    due: datetime
    started: datetime
    duration: float | None
    outcome: Outcome
    error: str | None
    attempts: int
    identity: str


@dataclass(frozen=True, slots=True)
class Attempt:
    """The latest attempt at an unfinished run. It is written before the job starts, so a crash leaves it behind."""

    due: datetime
    started: datetime
    identity: str
    token: int | None
    number: int = 1
    failures: int = 0
    crashes: int = 0
    retry_at: datetime | None = None  # set when the attempt has ended
    error: str | None = None  # of the latest attempt that had one


@dataclass(frozen=True, slots=True)
class Record:
    """The state of a job."""

    created: datetime
    cursor: datetime  # runs up to this time have begun, or were skipped
    schedule: str  # this and `next_due` are for readers that don't have the job's code
    next_due: datetime
    requested: datetime | None = None
    attempt: Attempt | None = None
    last_run: LastRun | None = None
    last_success: datetime | None = None

    @property
    def running(self) -> Attempt | None:
        """The attempt that has begun and not ended. Its instance may be dead."""
        return self.attempt if self.attempt and self.attempt.retry_at is None else None

    def next_start(self, next_due: datetime) -> datetime:
        """Return when the next attempt should start: a retry, a requested run, or else the scheduled one."""
        retry_at = self.attempt.retry_at if self.attempt else None
        return retry_at or self.requested or next_due


def record_name(scheduler: str, job: str) -> str:
    """Return the name of a job's record, which is also that of its lock."""
    if ":" in validation.name("name", job):
        raise validation.invalid_argument("name", job, "a job's name without a colon")
    return validation.name("name", f"job:{scheduler}:{job}")


def encode(record: Record) -> str:
    """Return a record as the store keeps it."""
    return json.dumps(asdict(record), default=datetime.isoformat, separators=(",", ":"))


def decode(name: str, text: str) -> Record:
    """Return the record, or raise StoreRejected if it is damaged."""
    try:
        return _load(Record, json.loads(text))
    except (ValueError, OverflowError) as error:
        message = f"the record {name!r} is damaged ({error}): delete it from the store, or rename the job"
        raise StoreRejected(message, name=name, reason="damaged record") from None


def _load(cls: type[T], data: object) -> T:
    """Build a dataclass from JSON, checking each field against its annotation."""
    if not isinstance(data, dict):
        raise ValueError("not a JSON object")  # noqa: TRY004 - as json.loads does for bad input
    values: dict[str, Any] = {}
    for field in fields(cls):
        value, allowed = data.get(field.name), get_args(field.type) or (field.type,)
        if datetime in allowed and isinstance(value, str):
            value = datetime.fromisoformat(value).astimezone(UTC)
        elif allowed[0] in (Attempt, LastRun) and value is not None:
            value = _load(allowed[0], value)
        if (value if get_origin(field.type) is Literal else type(value)) not in allowed:
            raise ValueError(f"bad {field.name}")
        values[field.name] = value
    return cls(**values)
