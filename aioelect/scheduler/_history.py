"""A job's finished runs, as one line of JSON each, newest first. The text is parsed only when somebody asks for it."""

import json
from dataclasses import dataclass
from datetime import datetime

from aioelect.events import Outcome

_LENGTH = 20


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """How a run of a job went. Times are in UTC.

    Attributes:
        due: when the run was due.
        started: when its last attempt began. For a missed run, when it was found to be too late.
        duration: the seconds that this attempt took, or None if that isn't known, as after a crash.
        outcome: "succeeded", "failed", "timed out", "crashed", "cancelled" or "missed".
        error: the type and text of the exception, or what else went wrong; at most 300 characters.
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


def prepend(history: str, run: FinishedRun) -> str:
    """Return the history with another run, and without the oldest if it is full."""
    duration = None if run.duration is None else round(run.duration, 3)
    row = run.due.isoformat(), run.started.isoformat(), duration, run.outcome, run.error, run.attempts, run.identity
    return "\n".join([json.dumps(row, separators=(",", ":")), *history.splitlines()[: _LENGTH - 1]])


def contains(history: str, due: datetime) -> bool:
    """Return whether a run with this due time has finished."""
    return f'["{due.isoformat()}"' in history


def parse(history: str) -> list[FinishedRun]:
    """Return the runs. Raise ValueError or TypeError if the text is damaged."""
    return [
        FinishedRun(datetime.fromisoformat(due), datetime.fromisoformat(started), *rest[:5])
        for due, started, *rest in map(json.loads, history.splitlines())
    ]
