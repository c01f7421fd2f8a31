"""The stored state of a job: one JSON record, which is changed only by compare-and-set. All times are in UTC."""

import json
from dataclasses import MISSING, dataclass, field, fields
from datetime import datetime, timedelta
from typing import Any, TypeVar

from aioelect._util import validation
from aioelect._util.decoding import parse_json, typed
from aioelect.errors import StoreRejected
from aioelect.scheduler._registry import check_job_name
from aioelect.scheduler._schedules import EPOCH

DAMAGED = "damaged record"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Part:
    unknown: dict[str, object] = field(default_factory=dict)  # fields written by other versions, which are preserved


T = TypeVar("T", bound=_Part)


@dataclass(frozen=True, slots=True)
class Attempt(_Part):
    """The latest attempt at an unfinished run. It is written before the job starts, so a crash leaves it behind."""

    due: datetime
    started: datetime
    identity: str
    token: int | None
    # The same for all attempts of a run. `due` can't identify a run, because a user may request the same time again.
    run_id: str = ""
    number: int = 1
    failures: int = 0
    crashes: int = 0
    interruptions: int = 0  # by shutdowns
    retry_at: datetime | None = None  # when the next attempt may start; None while this one is running
    error: str | None = None  # the error of the latest attempt that had one
    cancelled: bool = False
    succeeded_in: float | None = None  # the duration of an earlier attempt that returned after it counted as crashed


@dataclass(frozen=True, slots=True)
class Record(_Part):
    """The state of a job. A record without a schedule stands for a job that is new, or has been forgotten."""

    # Every write increases the revision, so a revision that goes down shows that the store has lost data.
    revision: int = 0
    schedule: str | None = None  # the schedule that is in effect
    cursor: datetime = EPOCH  # runs that were due up to this time have begun or were skipped
    next_due: datetime = EPOCH
    jitter: float = 0.0
    paused: bool = False
    requested: datetime | None = None  # when an extra run was requested, if it has not started yet
    repeats: tuple[datetime, ...] = ()  # past due times for which an extra run is waiting
    attempt: Attempt | None = None
    history: str = ""
    last_success: datetime | None = None
    # The IDs of the instance that runs the job and of its backup, highest rank first.
    candidates: tuple[str, ...] = ()
    failed_on: str | None = None  # the member on which the latest attempt failed or crashed

    @property
    def running(self) -> Attempt | None:
        """The attempt that has begun and not ended. Its instance may be dead."""
        return self.attempt if self.attempt and self.attempt.retry_at is None else None

    @property
    def next_start(self) -> datetime:
        """When the next attempt should start. A retry comes first, then a requested run, and then the scheduled run."""
        retry_at = self.attempt.retry_at if self.attempt else None
        requested = self.requested or min(self.repeats, default=None)
        return retry_at or requested or self.next_due + timedelta(seconds=self.jitter)


def record_name(scheduler: str, job: str) -> str:
    """Return the name of a job's record."""
    return validation.name("name", f"job:{scheduler}:{check_job_name(job)}")


def encode(record: Record) -> str:
    """Serialize a record for the store. Fields that have their default value are omitted."""
    return json.dumps(record, default=_dump, separators=(",", ":"))


def decode(name: str, text: str | None) -> Record:
    """Return the record, which is empty if `text` is None. Raise StoreRejected if it is damaged."""
    try:
        return Record() if text is None else _load(Record, parse_json(text, dict))
    except ValueError as error:
        raise damaged(name, error) from None


def damaged(name: str, error: Exception) -> StoreRejected:
    """Return the error for a record that can't be parsed."""
    message = f"the record {name!r} is damaged ({error}): reset the job with scheduler.forget()"
    return StoreRejected(message, name=name, reason=DAMAGED)


def _dump(part: datetime | _Part) -> object:
    if isinstance(part, datetime):
        return part.isoformat()
    known = {each.name: value for each in fields(part) if (value := getattr(part, each.name)) != each.default}
    return known.pop("unknown") | known


def _load(cls: type[T], data: dict[str, object]) -> T:
    """Build a dataclass from JSON, checking each field against its annotation."""
    values: dict[str, Any] = {
        each.name: _load_value(each.name, each.type, data.pop(each.name, None))
        for each in fields(cls)
        if each.name != "unknown" and (each.name in data or each.default is MISSING)
    }
    return cls(**values, unknown=data)


def _load_value(name: str, kind: Any, value: object) -> object:
    return _load(Attempt, value) if name == "attempt" and isinstance(value, dict) else typed(name, kind, value)
