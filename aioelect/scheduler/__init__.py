"""Scheduled jobs. Each run of a job is executed by one instance of your service."""

from aioelect.scheduler._control import JobStatus
from aioelect.scheduler._history import FinishedRun
from aioelect.scheduler._index import list_schedulers
from aioelect.scheduler._job import Run
from aioelect.scheduler._registry import Jobs
from aioelect.scheduler._scheduler import Scheduler
from aioelect.scheduler._schedules import Cron, Daily, Interval, Schedule

__all__ = [
    "Cron",
    "Daily",
    "FinishedRun",
    "Interval",
    "JobStatus",
    "Jobs",
    "Run",
    "Schedule",
    "Scheduler",
    "list_schedulers",
]
