"""Jobs that run on a schedule, each run on one instance."""

from aioelect.scheduler._job import Run
from aioelect.scheduler._record import LastRun
from aioelect.scheduler._scheduler import JobStatus, Scheduler
from aioelect.scheduler._schedules import Cron, Daily, Interval

__all__ = ["Cron", "Daily", "Interval", "JobStatus", "LastRun", "Run", "Scheduler"]
