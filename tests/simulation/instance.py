"""One running copy of the simulated application."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import TypedDict

from redis.asyncio import Connection, ConnectionPool, Redis

import aioelect
from aioelect import instrumentation
from aioelect.stores import QuorumStore, RedisStore
from simulation.checker import Checker
from simulation.network import Process


class Options(TypedDict):
    """The arguments that all primitives of an instance share."""

    ttl: float
    identity: str
    listeners: list[instrumentation.Listener]


@dataclass(frozen=True)
class Workload:
    """Something that each instance does for as long as it runs.

    Attributes:
        names: the locks that need a holder, each with the number of ttls for which it may be idle by design.
        tasks: how many tasks of an instance call `run`.
        drains: whether `run` returns when the instance is `stopping`. If not, a shutdown cancels it.
        shortest_ttl: the shortest ttl that `run` uses, as a fraction of the instance's.
        forced: the locks that an operator releases by force.
    """

    run: Callable[["Instance"], Coroutine[object, None, None]]
    names: dict[str, float] = field(default_factory=dict)
    tasks: int = 1
    drains: bool = False
    shortest_ttl: float = 1.0
    forced: Sequence[str] = ()


class Instance:
    """Runs workloads in a process, and starts them again when a fault has cancelled them.

    Attributes:
        broken: while this is set, the work of electors and partitions raises at once.
        tasks: the running tasks of the workloads.
        cancelled: the tasks that the application itself has cancelled.
        last_loss: the time at which this instance last lost a lock.
    """

    def __init__(
        self, process: Process, servers: Sequence[str], ttl: float, workloads: Sequence[Workload], checker: Checker
    ) -> None:
        self.process = process
        self.ttl = ttl
        self.checker = checker
        self.random = process.world.random
        self.options = Options(ttl=ttl, identity=process.name, listeners=[self._on_event])
        # Every other instance uses the transport that leaves the socket to redis-py.
        is_custom = int(process.name.rpartition(".")[2]) % 2 == 0
        self.store = make_store(servers, ttl, _CustomConnection if is_custom else Connection)
        self.stopping = asyncio.Event()
        self.broken = False
        self.tasks: dict[asyncio.Task[None], Workload] = {}
        self.cancelled: list[asyncio.Task[None]] = []
        self.last_loss = -math.inf
        self.main = process.create_task(self._main(workloads))

    def start(self, workload: Workload) -> asyncio.Task[None]:
        """Run a workload once."""
        task = self.process.create_task(workload.run(self))
        self.tasks[task] = workload
        task.add_done_callback(self._check_outcome)
        return task

    def cancel(self, task: asyncio.Task[None]) -> None:
        if task not in self.cancelled and task.cancel():
            self.cancelled.append(task)
            self.process.world.log(self.process.name, f"cancels its task {self.tasks[task].run.__name__}()")

    def stop(self, *, drain: bool) -> None:
        """Shut down, as on SIGTERM. Without `drain`, cancel everything, as on Ctrl-C."""
        for task, workload in self.tasks.items():
            if not (drain and workload.drains):
                self.cancel(task)
        self.stopping.set()

    def sleep(self, shortest: float, longest: float) -> Awaitable[None]:
        """Sleep for a random time, given in ttls."""
        return asyncio.sleep(self.random.uniform(shortest, longest) * self.ttl)

    async def _main(self, workloads: Sequence[Workload]) -> None:
        await asyncio.gather(*(self._repeat(workload) for workload in workloads for _ in range(workload.tasks)))
        await aioelect.aclose(self.store)

    async def _repeat(self, workload: Workload) -> None:
        while not self.stopping.is_set():
            await asyncio.wait([self.start(workload)])

    def _check_outcome(self, task: asyncio.Task[None]) -> None:
        what = f"{self.tasks.pop(task).run.__name__}() of {self.process.name}"
        if task.cancelled():
            if task not in self.cancelled:
                self.process.world.fail(f"a cancellation by aioelect has escaped from {what}")
        elif error := task.exception():
            self.process.world.fail(f"{what} has raised {error!r}")
        elif task in self.cancelled:
            self.process.world.fail(f"{what} has swallowed a cancellation")

    def _on_event(self, event: instrumentation.Event) -> None:
        if isinstance(event, instrumentation.Lost):
            self.last_loss = self.process.world.now
        self.checker.safety.on_event(self.process, event)
        self.checker.runs.on_event(event)
        self.checker.controls.on_event(event)


class _CustomConnection(Connection):
    pass


def make_store(servers: Sequence[str], ttl: float, kind: type[Connection] = Connection) -> RedisStore | QuorumStore:
    clients = [Redis.from_pool(ConnectionPool(connection_class=kind, host=server)) for server in servers]
    return RedisStore(clients[0]) if len(clients) == 1 else QuorumStore(clients, longest_ttl=ttl)
