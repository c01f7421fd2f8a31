"""`Instance`: a scheduler in this process from its start to its stop, with a `Worker` for each job."""

import contextvars
from collections.abc import Collection, Iterable

from aioelect._core.poller import Poller
from aioelect._core.records import Records
from aioelect._core.retry import Retry
from aioelect._core.settings import Settings
from aioelect._core.term import LockTerm
from aioelect._util.tasks import join, spawn, wait_fully
from aioelect.errors import StoreError
from aioelect.scheduler._group import Group
from aioelect.scheduler._index import job_index, scheduler_index
from aioelect.scheduler._job import Job
from aioelect.scheduler._slots import Slots
from aioelect.scheduler._worker import Shared, Worker

_CHECK_INDEX_EVERY = 86400.0


class Instance:
    """Joins the scheduler's group, runs a worker for each job, and keeps the jobs in the store's list of jobs."""

    def __init__(self, settings: Settings, jobs: Iterable[Job], *, concurrency: int, state: object) -> None:
        self._settings = settings
        self._indexer = Poller(Retry(settings, "record", persistent=True, reached=True))
        self._group = Group(settings, on_members=self._on_members, on_vacancies=self._on_vacancies)
        # If a job's record is missing, the store may have lost its data, so the index is checked too.
        self._shared = Shared(
            settings, Records(settings, "Scheduler"), self._group, Slots(concurrency), state, self._indexer.wake
        )
        self._workers = {job.name: Worker(job, self._shared) for job in jobs}
        # An ordered set. It includes the workers of removed jobs until they have ended.
        self._running: dict[Worker, None] = {}
        # A job that is added during a web request must not inherit that request's context variables.
        self._context = contextvars.copy_context()
        self._started = self._stopped = False

    def put(self, job: Job) -> None:
        """Add or replace a job."""
        if worker := self._workers.get(job.name):
            worker.replace_job(job)
            return
        worker = self._workers[job.name] = Worker(job, self._shared)
        if self._started and not self._stopped:
            self._start(worker)
            self._indexer.wake()

    async def remove(self, name: str) -> None:
        """Remove a job, and wait for its current attempt."""
        await self._workers.pop(name).remove()

    def terms(self) -> list[LockTerm]:
        """Return the terms of the running jobs."""
        return [term for worker in self._running.copy() if (term := worker.term)]

    def store_error(self) -> StoreError | None:
        """Return the error of the last membership request, or None if it succeeded."""
        return self._group.membership.error

    def drain(self) -> None:
        """Leave the group, and give the running jobs `shutdown_timeout` to finish."""
        self._stopped = True
        self._group.membership.stop()
        self._indexer.stop()
        for worker in self._running:
            worker.drain()

    def abort(self) -> None:
        """Cancel the running jobs, and leave the group."""
        for worker in self._running:
            worker.abort()
        self.drain()

    async def run(self) -> None:
        """Run the jobs until `drain()` or `abort()`. Raise `StoreRejected` if the first request fails permanently."""
        if self._stopped:
            return
        self._started = True
        membership = spawn(self._group.membership.run())
        self._shared.tasks.spawn(self._indexer.run(self._update_index))
        for worker in self._workers.values():
            self._start(worker)
        try:
            await join(membership, on_cancel=self.abort)
        finally:
            self.drain()
            await wait_fully(self._shared.tasks.wait, on_cancel=self.abort)
        membership.result()

    def _start(self, worker: Worker) -> None:
        self._running[worker] = None
        task = self._context.run(self._shared.tasks.spawn, worker.run())
        task.add_done_callback(lambda _: self._running.pop(worker))

    def _on_members(self) -> None:
        for worker in self._workers.values():
            worker.follow_roster()

    def _on_vacancies(self, jobs: Collection[str] | None) -> None:
        for name in self._workers if jobs is None else jobs:
            if worker := self._workers.get(name):
                worker.refresh()

    async def _update_index(self) -> float:
        await self._group.wait_until_member()
        scheduler = self._settings.name
        await job_index(self._settings, scheduler).update(lambda names: names.union(self._workers))
        await scheduler_index(self._settings).update(lambda names: names | {scheduler})
        return _CHECK_INDEX_EVERY
