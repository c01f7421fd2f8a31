"""`Scheduler`: the public class. Read `_assignment.py`, `_worker.py` and `_attempt.py` to see how a job gets run."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Self

from aioelect._arguments import StoreLike, make_settings
from aioelect._core.service import Service
from aioelect._core.settings import TokenSource
from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.events import Listener
from aioelect.scheduler._control import Control, JobStatus, unknown_job
from aioelect.scheduler._history import FinishedRun
from aioelect.scheduler._instance import Instance
from aioelect.scheduler._job import Job
from aioelect.scheduler._jobs import JobRegistry, Jobs, check_collections
from aioelect.scheduler._record import record_name


class Scheduler(JobRegistry, Service):
    """Runs jobs on their schedules, each run on one instance of your service.

    The jobs are spread over the instances that have them by rendezvous hashing (Thaler and Ravishankar, 1998), so the
    cost of a run doesn't depend on the number of instances. Each job has its own lock and record in the store, and
    never overlaps itself. A run happens at least once: it is repeated if a crash, a lost lock or a shutdown ends it.

    `status()`, `history()`, `request_run()`, `pause()`, `resume()`, `cancel()` and `forget()` work from any process,
    even one without the jobs. They raise `StoreError` if the store doesn't answer or rejects the request. After that,
    or after a cancellation, a change may still take effect. Durations are seconds or timedelta.

    Args:
        store: a URL, a Redis client, or a store that keeps records.
        name: instances with the same name share their jobs.
        jobs: collections of jobs to include. You can also use `job()` and `add()` on the scheduler itself.
        state: any object, such as your connection pools. Jobs receive it as `run.state`.
        concurrency: how many runs this instance has in progress at most. The rest wait in order of their due time.
        ttl: after a crash, the instance's jobs resume elsewhere within about this time. A job may take much longer.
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
        concurrency: int = 100,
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
            expire_on_overrun=False,  # a job must never overlap itself, even if its thread can't be stopped
        )
        JobRegistry.__init__(self)
        Service.__init__(self, settings)
        self._state = state
        self._concurrency = validation.integer("concurrency", concurrency, minimum=1, maximum=1_000_000)
        self._control = Control(settings, self._jobs)
        for collection in check_collections(jobs):
            collection.add_to(self)

    def __repr__(self) -> str:
        return f"<Scheduler {self._settings.name!r} jobs={len(self._jobs)}>"

    async def remove(self, name: str) -> None:
        """Remove a job from this instance. It passes to another instance that still has it, if there is one.

        A run in progress gets `shutdown_timeout` to finish, is then cancelled, and is awaited. A job may also remove
        itself, and its run then continues. The job stays in `status()` until you call `forget()`. If this call is
        cancelled, the job is removed all the same.

        Raises:
            ConfigurationError: this instance has no such job.
            UsageError: the scheduler is running in another event loop.
        """
        instance = self._running_instance()
        if self._jobs.pop(name, None) is None:
            raise unknown_job(self._settings.name, name, self._jobs)
        if instance:
            await instance.remove(name)

    async def run(self) -> None:
        """Run the jobs until `stop()`. Their errors are logged and recorded, not raised.

        Cancelling this cancels running jobs at once. The cancellation is raised after their locks have been released.

        Raises:
            StoreRejected: the first request failed permanently, for example because of bad credentials.
        """
        instance = self._new_instance()
        await self._run(instance, instance.run)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Run the jobs in the background during an `async with` block.

        Entering never waits. Leaving gives running jobs `shutdown_timeout` to finish, cancels them, and waits for them.
        A cancellation skips the first of these steps. If the first request fails permanently, your application
        continues without its jobs; the log and `health()` say why.
        """
        instance = self._new_instance()
        self._start(instance, instance.run)
        async with self._stop_on_exit():
            yield self

    async def status(self) -> dict[str, JobStatus]:
        """Read the state of all jobs from the store, by name."""
        return await self._control.status()

    async def history(self, name: str) -> list[FinishedRun]:
        """Return the last 20 finished runs of a job, newest first.

        Raises:
            ConfigurationError: there is no such job.
        """
        return await self._control.history(name)

    async def request_run(self, name: str, *, due: datetime | None = None) -> None:
        """Ask for an extra run, without waiting for it. It starts now, after the current run, or after `resume()`.

        Equal requests before that run begins count as one. The schedule is not affected.

        Args:
            name: the job's name.
            due: what the job receives as `run.due`, to repeat an earlier run: a past datetime with a time zone.
                Default: now.

        Raises:
            ConfigurationError: there is no such job, `due` is invalid, or 100 requested runs are already waiting.
        """
        await self._control.request_run(name, due)

    async def pause(self, name: str) -> None:
        """Start no more attempts of a job on any instance, until `resume()`. A run in progress is not affected.

        The pause is kept in the store, so it survives restarts and deploys. It is safe to repeat.

        Raises:
            ConfigurationError: there is no such job.
        """
        await self._control.set_paused(name, paused=True)

    async def resume(self, name: str) -> None:
        """End a pause. Runs that fell due meanwhile follow the job's `missed` policy. It is safe to repeat.

        Raises:
            ConfigurationError: there is no such job.
        """
        await self._control.set_paused(name, paused=False)

    async def cancel(self, name: str, *, timeout: Duration = 30.0) -> FinishedRun | None:
        """Cancel a job's current run on whichever instance has it, and wait for its cleanup. It is not retried.

        This also ends a run that is waiting for a retry. It never affects a later run; call `pause()` first to prevent
        those.

        Args:
            name: the job's name.
            timeout: how long to wait for the run to end.

        Returns:
            The run, or None if there was none. Its outcome is "cancelled", unless it finished by itself first.

        Raises:
            ConfigurationError: there is no such job.
            StillRunning: the run has not ended within `timeout`. The cancellation stays in effect.
        """
        return await self._control.cancel(name, validation.seconds("timeout", timeout))

    async def forget(self, name: str) -> None:
        """Delete a job's state: its history, its pause and its overdue runs. It is safe to repeat.

        The job leaves `status()`. If an instance still has it, or gets it again later, it starts as a new job.
        """
        await self._control.forget(name)

    def _put(self, job: Job) -> None:
        record_name(self._settings.name, job.name)  # both names together must be short enough
        if instance := self._running_instance():
            instance.put(job)
        super()._put(job)

    def _running_instance(self) -> Instance | None:
        if not (self.is_running and isinstance(self._activity, Instance)):
            return None
        self._check_loop("a running scheduler's jobs can be changed only")
        return self._activity

    def _new_instance(self) -> Instance:
        return Instance(self._settings, self._jobs.values(), concurrency=self._concurrency, state=self._state)
