"""`Scheduler`: adding jobs, running them, and reading their status."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Literal, Self, TypeVar

from aioelect._arguments import StoreLike, make_settings
from aioelect._core import timing
from aioelect._core.records import Records, record_store
from aioelect._core.service import Service
from aioelect._core.settings import TokenSource
from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.errors import ConfigurationError, StoreRejected
from aioelect.events import Listener
from aioelect.scheduler._index import Index
from aioelect.scheduler._job import Job, Run, takes_run
from aioelect.scheduler._record import LastRun, decode, encode, record_name
from aioelect.scheduler._rules import adopt
from aioelect.scheduler._schedules import Schedule, as_schedule, utc_now
from aioelect.scheduler._workers import WorkerGroup

F = TypeVar("F", bound=Callable[[Run], object] | Callable[[], object])

_READS_AT_ONCE = 20


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state of a job. Times are in UTC.

    Attributes:
        schedule: in words. Just after a deploy it may be the old one, until its next run would have been due.
        next_run: when the next run or retry is due.
        running_on: the identity of the instance that runs the job now, if any.
        last_run: how the latest finished run went.
        last_success: when a run last succeeded.
        retrying: while a run is being tried again, the error of its previous attempt.
        problem: why the job's record can't be read. All else is None then.
    """

    schedule: str | None = None
    next_run: datetime | None = None
    running_on: str | None = None
    last_run: LastRun | None = None
    last_success: datetime | None = None
    retrying: str | None = None
    problem: str | None = None


class Scheduler(Service):
    """Runs jobs on their schedules, each run on one instance of your service.

    Each job has its own lock and its own record in the store, so it neither overlaps itself nor waits for another job.
    A run happens at least once: if a crash, a lost lock or a shutdown cuts it short, it is repeated. Durations are
    seconds or timedelta.

    Args:
        store: a URL, a Redis client, or a store that keeps records.
        name: instances with the same name share their jobs.
        ttl: after a crash, another instance repeats the run within this time. A job may take much longer.
        shutdown_timeout: how long running jobs may take to finish when the scheduler stops. Default: 8 s, or the ttl
            if that is shorter.
        identity, prefix, tokens, listeners: as for `FencedLock`.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> scheduler, done = Scheduler(redis, "shop"), asyncio.Event()
        >>> @scheduler.job(0.1)
        ... async def send_mail() -> None:
        ...     done.set()
        >>> async with scheduler.running():
        ...     _ = await done.wait()
        >>> (await scheduler.status())["send_mail"].last_run.outcome
        'succeeded'
    """

    def __init__(
        self,
        store: StoreLike,
        name: str,
        *,
        ttl: Duration = 15.0,
        shutdown_timeout: Duration | None = None,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        settings = make_settings(
            store,
            name,
            "job",
            ttl=ttl,
            shutdown_timeout=shutdown_timeout,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
            expire_on_overrun=False,
        )
        super().__init__(settings)
        self._name = name
        self._store = record_store(self._settings.store, "Scheduler")
        self._timeout = timing.request_timeout(self._settings.ttl)
        self._index = Index(settings)
        self._records = Records(settings, "Scheduler")
        self._jobs: dict[str, Job] = {}

    def __repr__(self) -> str:
        return f"<Scheduler {self._name!r} jobs={list(self._jobs)}>"

    def job(
        self,
        schedule: Duration | Schedule,
        *,
        name: str | None = None,
        retries: int = 0,
        retry_pause: Duration = 5.0,
        timeout: Duration | None = None,
        missed: Literal["skip", "catch_up"] = "skip",
    ) -> Callable[[F], F]:
        """Return a decorator that adds a function as a job, and leaves it unchanged.

        The function takes a `Run`, or no argument. If it isn't async, it runs in a thread.

        Args:
            schedule: seconds, a timedelta, `Interval`, `Daily` or `Cron`. A new job waits for its next time.
            name: what the job is recorded under. Default: the function's name.
            retries: how many more attempts a run gets if it raises or times out, counted across instances.
            retry_pause: the pause before the first retry. It doubles with each one, up to 64 times its length.
            timeout: when to cancel an attempt. A thread keeps the lock until it ends, and sees `run.term.stopping`.
            missed: if several runs are overdue, whether to skip all but the latest, or to catch up on each in order.

        Raises:
            ConfigurationError: an argument is refused, the name is taken, or the scheduler is already running.
        """
        checked_schedule = as_schedule(schedule)
        if missed not in ("skip", "catch_up"):
            raise validation.invalid_argument("missed", missed, "'skip' or 'catch_up'")

        def add(function: F) -> F:
            if self.is_running:
                raise ConfigurationError(f"{self._name!r} is already running: add all jobs first", name=self._name)
            job = Job(
                scheduler=self._name,
                function=function,
                takes_run=takes_run(function),
                name=self._new_name(name, function),
                schedule=checked_schedule,
                catch_up=missed == "catch_up",
                retries=validation.integer("retries", retries, minimum=0, maximum=1000),
                retry_pause=validation.seconds("retry_pause", retry_pause),
                timeout=None if timeout is None else validation.seconds("timeout", timeout, minimum=0.001),
            )
            self._jobs[job.name] = job
            return function

        return add

    async def run(self) -> None:
        """Run the jobs until `stop()`. Their errors are logged and recorded, not raised.

        Cancelling this cancels running jobs at once. The cancellation is raised after their locks have been released.

        Raises:
            StoreRejected: the store refuses, and has never answered this call.
        """
        workers = WorkerGroup(self._settings, self._store, self._jobs.values())
        await self._run(workers, workers.run)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Run the jobs in the background during an `async with` block.

        Entering never waits. Leaving gives running jobs `shutdown_timeout` to finish, cancels them, and waits for them.
        A cancellation skips the first of these steps. If the store refuses from the start, that is logged, and your
        application goes on without its jobs.
        """
        workers = WorkerGroup(self._settings, self._store, self._jobs.values())
        self._start(workers, workers.run)
        async with self._stop_on_exit():
            yield self

    async def status(self) -> dict[str, JobStatus]:
        """Read the state of all jobs from the store, by name. Any process may ask, even one without the jobs.

        Raises:
            StoreError: the store didn't answer, or refused.
        """
        jobs, states = sorted(await self._index.read()), list[JobStatus]()
        for start in range(0, len(jobs), _READS_AT_ONCE):
            states += await asyncio.gather(*map(self._status, jobs[start : start + _READS_AT_ONCE]))
        return dict(zip(jobs, states, strict=True))

    async def request_run(self, job: str) -> None:
        """Ask for an extra run now, or after the run in hand, without waiting for it. Any process may ask.

        Several requests before that run begins count as one. The schedule is not affected.

        Raises:
            ConfigurationError: the store knows no job of this name.
            StoreError: the store didn't answer, or refused. As after a cancellation, the request may still arrive.
        """
        name = record_name(self._name, job)

        def request(text: str | None) -> str:
            if text is not None:
                record = decode(name, text)
            elif job in self._jobs:  # its worker hasn't got that far yet
                record = adopt(self._jobs[job], None, utc_now())
            else:
                raise ConfigurationError(f"{self._name!r} has no job {job!r}", name=self._name, reason="job")
            return encode(replace(record, requested=record.requested or utc_now()))

        await self._records.update(name, request)

    async def forget(self, job: str) -> None:
        """Take a job out of `status()`, once no instance has it any more. Safe to repeat.

        Raises:
            StoreError: the store didn't answer, or refused.
        """
        await self._index.update(lambda names: names - {job})

    def _new_name(self, name: str | None, function: Callable[..., object]) -> str:
        if name is None:
            if not inspect.isroutine(function) or function.__name__ == "<lambda>":
                raise validation.invalid_argument("name", name, f"a name, since {function!r} has none")
            name = function.__name__
        record_name(self._name, name)
        if name in self._jobs:
            message = f"{self._name!r} already has a job {name!r}: pass another name"
            raise ConfigurationError(message, name=self._name, reason="name")
        return name

    async def _status(self, job: str) -> JobStatus:
        name = record_name(self._name, job)
        try:
            text = await self._store.read_record(name, timeout=self._timeout)
            if text is None:
                return JobStatus()
            record = decode(name, text)
        except StoreRejected as error:
            return JobStatus(problem=str(error))
        next_run, running_on = record.next_start(record.next_due), None
        if attempt := record.running:
            holder = await self._store.holder(name, timeout=self._timeout)
            if holder and holder.token == attempt.token:
                running_on = attempt.identity
            else:  # its instance has died
                next_run = attempt.due
        retrying = record.attempt.error if record.attempt else None
        return JobStatus(record.schedule, next_run, running_on, record.last_run, record.last_success, retrying)
