"""`Jobs`: job definitions that need no store, so that any module can declare them."""

import inspect
from collections.abc import Callable, Iterable
from typing import Literal, Never, TypeVar

from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.errors import ConfigurationError, UsageError
from aioelect.scheduler._job import Job, Run, takes_run
from aioelect.scheduler._schedules import Schedule, as_schedule

JobFunction = Callable[[Run[Never]], object] | Callable[[], object]  # `Never` admits a `Run` with any type of state
F = TypeVar("F", bound=JobFunction)


class JobRegistry:
    """The methods for adding jobs, which `Jobs` and `Scheduler` share."""

    def __init__(self) -> None:
        self._jobs: dict[str, Job] = {}

    @property
    def job_names(self) -> frozenset[str]:
        """The names of the jobs that this object has. Other instances may have different ones."""
        return frozenset(self._jobs)

    def job(
        self,
        schedule: Duration | Schedule,
        *,
        name: str | None = None,
        retries: int = 0,
        retry_pause: Duration = 5.0,
        timeout: Duration | None = None,
        missed: Literal["skip", "catch_up"] = "skip",
        jitter: Duration = 0.0,
        misfire_grace: Duration | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator that adds a function as a job, and leaves it unchanged. See `add()` for the arguments.

        Raises:
            ConfigurationError: an argument is invalid, or the name is already in use.
        """
        as_schedule(schedule)  # a bare `@jobs.job` would otherwise add nothing, silently

        def decorate(function: F) -> F:
            if name is not None:
                self._check_unused(name)
            self.add(
                function,
                schedule,
                name=name,
                retries=retries,
                retry_pause=retry_pause,
                timeout=timeout,
                missed=missed,
                jitter=jitter,
                misfire_grace=misfire_grace,
            )
            return function

        return decorate

    def add(
        self,
        function: JobFunction,
        schedule: Duration | Schedule,
        *,
        name: str | None = None,
        retries: int = 0,
        retry_pause: Duration = 5.0,
        timeout: Duration | None = None,
        missed: Literal["skip", "catch_up"] = "skip",
        jitter: Duration = 0.0,
        misfire_grace: Duration | None = None,
    ) -> None:
        """Add a job, or replace the job that has this `name`. Durations are seconds or timedelta.

        On a running scheduler, this takes effect at once, and only on this instance. A run in progress finishes with
        the old function. A changed schedule comes into force when no instance has the old one any more.

        Args:
            function: takes no argument, or a `Run` in a parameter that is named `run` or annotated as `Run`. If it
                isn't async, it runs in a thread.
            schedule: seconds, a timedelta, `Interval`, `Daily` or `Cron`. A new job waits for its next time.
            name: what the job is recorded under, without a colon. Default: the function's name, which must be unused.
            retries: how many more attempts a run gets if it raises or times out, counted across instances.
            retry_pause: the pause before the first retry. It doubles with each one, up to 64 times its length.
            timeout: when to cancel an attempt. A thread keeps the lock until it ends, and sees `run.term.stopping`.
            missed: if several runs are overdue, whether to skip all but the latest, or to catch up on each in order.
            jitter: start each scheduled run later by a fixed part of this time, which is derived from the names.
            misfire_grace: a scheduled run that can't start within this time, counted after its jitter, is recorded as
                "missed" instead. Retries, repeats after a crash and requested runs are exempt. Default: no limit.

        Raises:
            ConfigurationError: an argument is invalid.
            UsageError: a scheduler has already included this `Jobs`, or this is not the running scheduler's event loop.
        """
        wants_run = takes_run(function)
        if name is None:
            if not inspect.isroutine(function) or function.__name__ == "<lambda>":
                raise validation.invalid_argument("name", name, f"a name, since {function!r} has none")
            name = function.__name__
            self._check_unused(name)
        if missed not in ("skip", "catch_up"):
            raise validation.invalid_argument("missed", missed, "'skip' or 'catch_up'")
        if misfire_grace is not None:
            misfire_grace = validation.seconds("misfire_grace", misfire_grace, minimum=0.1)
        job = Job(
            name=check_job_name(name),
            function=function,
            takes_run=wants_run,
            schedule=as_schedule(schedule),
            catch_up=missed == "catch_up",
            retries=validation.integer("retries", retries, minimum=0, maximum=1000),
            retry_pause=validation.seconds("retry_pause", retry_pause),
            timeout=None if timeout is None else validation.seconds("timeout", timeout, minimum=0.001),
            jitter=validation.seconds("jitter", jitter),
            misfire_grace=misfire_grace,
        )
        self._put(job)

    def _put(self, job: Job) -> None:
        self._jobs[job.name] = job

    def _check_unused(self, name: str) -> None:
        if name in self._jobs:
            raise _name_in_use(name)


class Jobs(JobRegistry):
    """A collection of jobs, like FastAPI's `APIRouter`. Declare it in any module, and pass it to a `Scheduler`.

    Examples:
        >>> jobs = Jobs()
        >>> @jobs.job(Daily("03:00"), jitter=60)
        ... async def invoice(run: Run[dict[str, str]]) -> None:
        ...     print(run.state["currency"])
        >>> Scheduler(redis, "shop", jobs=[jobs], state={"currency": "EUR"})
        <Scheduler 'shop' jobs=1>
    """

    def __init__(self) -> None:
        super().__init__()
        self._included = False

    def add_to(self, scheduler: JobRegistry) -> None:
        """Add these jobs to a scheduler, which may be running. `Scheduler(jobs=[...])` calls this for you.

        The jobs are copied, so adding another job to this collection afterwards raises `UsageError`.

        Raises:
            ConfigurationError: the scheduler already has a job with one of these names. No job is added in that case.
        """
        if duplicates := self.job_names & scheduler.job_names:
            raise _name_in_use(min(duplicates))
        self._included = True
        for job in self._jobs.values():
            add_job(scheduler, job)

    def _put(self, job: Job) -> None:
        if self._included:
            message = f"the job {job.name!r} was added after a Scheduler had included its Jobs, so it would never run"
            raise UsageError(f"{message}: import its module earlier, or call scheduler.add()")
        super()._put(job)


def add_job(registry: JobRegistry, job: Job) -> None:
    """Add a job that another registry has."""
    registry.add(
        job.function,
        job.schedule,
        name=job.name,
        retries=job.retries,
        retry_pause=job.retry_pause,
        timeout=job.timeout,
        missed="catch_up" if job.catch_up else "skip",
        jitter=job.jitter,
        misfire_grace=job.misfire_grace,
    )


def check_collections(jobs: object) -> list[Jobs]:
    """Validate the `jobs` argument of a scheduler, and return it as a list."""
    if isinstance(jobs, Iterable):
        collections = list(jobs)
        if all(isinstance(collection, Jobs) for collection in collections):
            return collections
    raise validation.invalid_argument("jobs", jobs, "a list of Jobs objects, such as jobs=[billing.jobs]")


def check_job_name(name: str) -> str:
    """Return a job's name. A colon would make it ambiguous, since it follows the scheduler's name and a colon."""
    if ":" in validation.name("name", name):
        raise validation.invalid_argument("name", name, "a job's name without a colon")
    return name


def _name_in_use(name: str) -> ConfigurationError:
    return ConfigurationError(f"a job named {name!r} already exists: pass a different name", reason="name")
