"""Simulated operators, who control jobs and release locks by force."""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress

from aioelect import Scheduler, StillRunning, StoreUnavailable, UnknownJob
from simulation.cluster import Cluster
from simulation.instance import make_store
from simulation.network import Process
from simulation.workloads import CONTROLLED_JOB, RESCHEDULED_JOB

# The job is unknown until an instance has created its record, and again after the store has lost its data.
_EXPECTED_ERRORS = StoreUnavailable, UnknownJob


class Operator(ABC):
    """Performs random operations in a separate process, until `stop()`."""

    def __init__(self, cluster: Cluster) -> None:
        self._stopping = False
        self._world = cluster.world
        self._random = cluster.random
        self._ttl = cluster.ttl
        self._checker = cluster.checker
        self._store = make_store(list(cluster.servers), cluster.ttl)
        self._process = Process(cluster.network, "operator", "operator")
        self._task = self._process.create_task(self._run())

    async def stop(self) -> None:
        """Wait for the current operation to finish. The caller runs in another event loop, so this has to poll."""
        self._stopping = True
        while not self._task.done():
            await asyncio.sleep(0.05)
        self._task.result()

    async def _run(self) -> None:
        while not self._stopping:
            await self._operate()
        await self._store.aclose()

    @abstractmethod
    async def _operate(self) -> None:
        """Wait for a random time, and perform one operation."""

    async def _sleep(self, max_ttls: float) -> None:
        await asyncio.sleep(self._random.uniform(0, max_ttls) * self._ttl)


class LockOperator(Operator):
    """Looks up the holder of a lock and releases it by force, as with `aioelect show` and `aioelect release`."""

    def __init__(self, cluster: Cluster, names: Sequence[str]) -> None:
        super().__init__(cluster)
        self._names = names

    async def _operate(self) -> None:
        await self._sleep(1.5)
        name, forced = self._random.choice(self._names), self._checker.safety.forced
        with suppress(StoreUnavailable):
            holder = await self._store.holder(name, timeout=5)
            if not (holder and holder.token) or forced.has_tried(name, holder.token):
                return
            await self._sleep(self._random.choice([0, 0.1]))  # the lock may have another holder by then
            self._world.log("operator", f"forces the release of {name} with token {holder.token}")
            forced.note_request(name, holder.token)
            released = await self._store.force_release(name, holder.token, timeout=5)
            forced.note_reply(name, holder.token, released=released)
            self._world.log("operator", f"has released {name if released else 'nothing'}")


class JobOperator(Operator):
    """Pauses, resumes and cancels a job, and deploys or rolls back a schedule change. Its scheduler has no jobs."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        *_, scheduler, self._job = CONTROLLED_JOB.split(":")
        self._scheduler = Scheduler(self._store, scheduler, ttl=cluster.ttl, identity="operator")

    async def _operate(self) -> None:
        await self._sleep(0.5)
        operations = [self._cancel, self._pause, self._change_release]
        await self._random.choices(operations, weights=[4, 1, 1])[0]()

    async def _pause(self) -> None:
        paused = self._checker.controls.paused
        paused[CONTROLLED_JOB] = math.inf
        with suppress(*_EXPECTED_ERRORS):
            await self._scheduler.pause(self._job)
            paused[CONTROLLED_JOB] = self._world.now
            self._world.log("operator", "has paused the job", CONTROLLED_JOB)
        await self._sleep(2)
        paused[CONTROLLED_JOB] = math.inf
        while CONTROLLED_JOB in paused:
            self._world.log("operator", "resumes the job", CONTROLLED_JOB)
            try:
                await self._scheduler.resume(self._job)
                del paused[CONTROLLED_JOB]
            except _EXPECTED_ERRORS:
                await self._sleep(0.5)

    async def _cancel(self) -> None:
        # Freeze at some point during the call, so that a later run can start between two of its requests.
        if self._random.random() < 0.5:
            seconds = self._random.uniform(0, 0.5) * self._ttl
            self._process.after_steps(self._random.randrange(1, 20), lambda: self._process.freeze(seconds))
        self._world.log("operator", "cancels the current run", CONTROLLED_JOB)
        with suppress(*_EXPECTED_ERRORS), self._checker.controls.cancelling(CONTROLLED_JOB) as call:
            with suppress(StillRunning):
                run = await self._scheduler.cancel(self._job, timeout=self._random.choice([0, self._ttl]))
                call.returned = [run.due.timestamp()] if run else []
                if run:
                    self._checker.runs.note_finish(CONTROLLED_JOB, run.due.timestamp())
            call.confirmed = True
            self._world.log("operator", "has cancelled the run", CONTROLLED_JOB)

    async def _change_release(self) -> None:
        schedules = self._checker.schedules
        schedules.release = 1 - schedules.release
        self._world.log("operator", "deploys" if schedules.release else "rolls back", RESCHEDULED_JOB)
