"""The public `Scheduler` class. `_assignment.py`, `_worker.py` and `_runner.py` show how a job is run."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Self

from aioelect._arguments import StoreLike, make_context
from aioelect._core.admission import Priority
from aioelect._core.backoff import RetryRejected
from aioelect._core.context import TokenSource
from aioelect._core.names import job_lock_name
from aioelect._health import Health
from aioelect._services.service import Service
from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.errors import UsageError
from aioelect.instrumentation import Listener
from aioelect.scheduler._control import JobControl, unknown_job
from aioelect.scheduler._instance import Instance
from aioelect.scheduler._job import Job, Middleware
from aioelect.scheduler._registry import Jobs, check_collections, check_middleware


class Scheduler(JobControl, Service):
    """Runs jobs on a schedule. Each run is executed by one instance of your service.

    Jobs are distributed over the instances that define them by rendezvous hashing (Thaler and Ravishankar, 1998). Each
    job has its own lock, so its runs overlap only if that lock is lost. Execution is at least once: a run is repeated
    if it is interrupted by a crash, a lost lock or a shutdown. The guide "Scheduled jobs" covers the failure modes.

    The methods that inspect and control jobs, such as `status()` and `pause()`, work from any process, even one that
    doesn't define the jobs. They raise `StoreError` if the store fails. After such an error, or after a cancellation,
    the change may still take effect. Durations are given in seconds or as a timedelta.

    Args:
        store: a URL, a Redis client, or a store that supports records.
        name: the name of the scheduler. Instances that use the same name share their jobs.
        jobs: collections of jobs to include. You can also use `job()` and `add()` on the scheduler itself.
        state: any object, such as your connection pools. Jobs receive it as `run.state`.
        middleware: functions that take the `Run` and return a plain (not async) context manager. These are entered
            around each attempt, with the first one outermost.
        concurrency: the maximum number of concurrent runs on this instance. Further runs wait for their turn.
        ttl: the approximate time within which the jobs of a crashed instance resume on other instances. It doesn't
            limit how long a run may take.
        shutdown_timeout: the grace period for running jobs when the scheduler stops. Default: 8 s, or the ttl if that
            is shorter.
        identity, prefix, tokens, listeners: as for `FencedLock`.

    Raises:
        ConfigurationError: an argument is invalid, or two jobs have the same name.

    Examples:
        >>> scheduler, done = Scheduler(redis, "shop"), asyncio.Event()
        >>> @scheduler.job(0.1)
        ... async def send_mail() -> None:
        ...     done.set()
        >>> async with scheduler.running():
        ...     _ = await done.wait()
        >>> (await scheduler.history("send_mail"))[0].outcome
        'succeeded'
    """

    def __init__(
        self,
        store: StoreLike,
        name: str,
        *,
        jobs: Iterable[Jobs] = (),
        state: object = None,
        middleware: Iterable[Middleware] = (),
        concurrency: int = 100,
        ttl: Duration = 15.0,
        shutdown_timeout: Duration | None = None,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        context = make_context(
            store,
            name,
            "job",
            ttl=ttl,
            shutdown_timeout=shutdown_timeout,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
            priority=Priority.JOB,
            expire_on_overrun=False,  # a job must never overlap itself, even if its thread can't be stopped
        )
        JobControl.__init__(self, context)
        Service.__init__(self, context)
        concurrency = validation.integer("concurrency", concurrency, minimum=1, maximum=1_000_000)
        self._new_instance = partial(Instance, context, self._jobs, concurrency, state, check_middleware(middleware))
        for collection in check_collections(jobs):
            collection.add_to(self)

    def __repr__(self) -> str:
        return f"<Scheduler {self._context.name!r} jobs={len(self._jobs)}>"

    def health(self) -> Health:
        """Return the state for liveness and readiness probes. This method does no I/O, and is thread-safe."""
        health = super().health()
        instance = self._activity
        if health.running and isinstance(instance, Instance) and (error := instance.index_error()):
            # The jobs still run, and all instances would report this at once, so it doesn't affect `ready`.
            problem = f"the list of jobs can't be saved, so status() and list_jobs() may omit jobs: {error}"
            return replace(health, problems=(*health.problems, problem))
        return health

    async def remove(self, name: str) -> None:
        """Remove a job from this instance. If another instance still defines the job, that instance takes it over.

        A run in progress has `shutdown_timeout` to finish, and is then cancelled and awaited. A job may also remove
        itself, in which case its current run continues. The job stays in `status()` until you call `forget()`. The job
        is removed even if this call is cancelled. The call waits up to 2 s for the store.

        Raises:
            UnknownJob: this instance has no such job.
            UsageError: the scheduler is running in another event loop.
        """
        instance = self._running_instance()
        if self._jobs.pop(name, None) is None:
            raise unknown_job(self._context.name, name, self._jobs)
        if instance:
            await instance.remove(name)

    async def run(self) -> None:
        """Run the jobs until `stop()` is called. Exceptions in jobs are logged and recorded, but not raised.

        `stop()` returns immediately, unlike that of `blocking.Scheduler`. It is this call that waits for the jobs.

        Cancelling this call cancels the running jobs immediately. The cancellation is raised after their locks have
        been released.

        Raises:
            StoreRejected: the first request failed permanently, for example because of bad credentials.
        """
        instance = self._new_instance(retry_rejected=RetryRejected.AFTER_SUCCESS)
        await self._run(instance, instance.run)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Run the jobs in the background during an `async with` block.

        Entering the block doesn't wait for the store. On exit, the running jobs have `shutdown_timeout` to finish, and
        are then cancelled and awaited. If the block itself is cancelled, there is no grace period. If the store rejects
        this instance from the start, that is logged and retried, as with `Elector.running()`.
        """
        instance = self._new_instance(retry_rejected=RetryRejected.IN_BACKGROUND)
        self._start(instance, instance.run)
        async with self._stop_on_exit():
            yield self

    if not TYPE_CHECKING:  # so that type checkers reject `async with` too

        async def __aenter__(self) -> None:
            message = "Scheduler is not a context manager: use `async with scheduler.running()`"
            raise UsageError(message, name=self._context.name)

        async def __aexit__(self, *_: object) -> None:
            pass

    def _put(self, job: Job) -> None:
        validation.name("name", job_lock_name(self._context.name, job.name))  # the combined name may be too long
        if instance := self._running_instance():
            instance.put(job)
        super()._put(job)

    def _running_instance(self) -> Instance | None:
        if not (self.is_running and isinstance(self._activity, Instance)):
            return None
        self._check_loop("a running scheduler's jobs can be changed only")
        return self._activity
