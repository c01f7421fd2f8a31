"""All workers of a scheduler, from its start to its stop."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace

from aioelect._core.retry import Retry
from aioelect._core.settings import Settings
from aioelect._core.store import RecordStore
from aioelect._core.term import LockTerm
from aioelect._util.tasks import Alarm, join, spawn
from aioelect.errors import StoreError
from aioelect.scheduler._index import Index
from aioelect.scheduler._job import Job
from aioelect.scheduler._record import record_name
from aioelect.scheduler._worker import Worker

_CHECK_INDEX_EVERY = 86400.0


class WorkerGroup:
    """Runs a worker for each job, and keeps the jobs listed in the index."""

    def __init__(self, settings: Settings, store: RecordStore, jobs: Iterable[Job]) -> None:
        self._index = Index(settings)
        self._retry = Retry(settings, "record", persistent=True)
        self._alarm = Alarm()
        self._stopped = False
        self._workers: dict[str, Worker] = {}
        suspects: set[str] = set()
        for job in jobs:
            its_settings = replace(settings, name=record_name(settings.name, job.name))
            self._workers[job.name] = Worker(job, its_settings, store, suspects, self._recheck)

    def drain(self) -> None:
        """Let the jobs in hand finish, and begin no others."""
        self._stopped = True
        self._alarm.wake_within(0)
        for worker in self._workers.values():
            worker.stop()

    def abort(self) -> None:
        """Cancel the running jobs."""
        for worker in self._workers.values():
            worker.abort()
        self.drain()

    def terms(self) -> list[LockTerm]:
        """Return the terms of the running jobs."""
        return [term for worker in self._workers.values() for term in worker.terms()]

    def store_error(self) -> StoreError | None:
        """Return why the last request failed, if it did."""
        return self._retry.error

    async def run(self) -> None:
        """Run until `stop()`. Raise if the store refuses from the start."""
        tasks = [spawn(worker.run()) for worker in self._workers.values()]
        index = spawn(self._keep_index())
        everything = asyncio.gather(index, *tasks, return_exceptions=True)
        index.add_done_callback(lambda _: self.drain())

        await join(everything, on_cancel=self.abort)
        for task in (index, *tasks):
            task.result()

    def _recheck(self) -> None:
        self._alarm.wake_within(0)  # a store that lacks a job's record may have lost the index, too

    async def _keep_index(self) -> None:
        while not self._stopped:
            try:
                await self._index.update(lambda names: names.union(self._workers))
                self._retry.succeeded()
            except StoreError as error:
                self._alarm.wake_within(self._retry.failed(error))
            await self._alarm.sleep(_CHECK_INDEX_EVERY)
