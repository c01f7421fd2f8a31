"""The servers, the hosts and their instances."""

import asyncio
import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from aioelect.stores import QuorumStore
from simulation.checker import Checker
from simulation.health import Health
from simulation.instance import Instance, Workload, make_store
from simulation.network import Network, Process
from simulation.server import Server
from simulation.world import EPOCH, World


@dataclass
class ServerClock:
    """A wall clock that may be wrong by `offset` seconds, and may run at the wrong `rate`."""

    world: World
    offset: float = 0.0
    rate: float = 1.0

    def __call__(self) -> float:
        return EPOCH + self.offset + self.rate * self.world.now


class Cluster:
    """A deployment on one Redis server, or on a quorum. Each host runs one instance at a time.

    Attributes:
        ttl: the usual ttl, which is also the longest.
        instances: the latest instance of each host.
    """

    def __init__(
        self,
        world: World,
        workloads: Sequence[Workload],
        *,
        servers: int,
        ttl: float,
        latency: float,
        trace: bool = False,
    ) -> None:
        self.world = world
        self.random = world.random
        self.ttl = ttl
        self.shortest_ttl = ttl * min(workload.shortest_ttl for workload in workloads)
        self.clocks = {f"redis-{number}": ServerClock(world) for number in range(1, servers + 1)}
        delete = self.random.choice([None, "DELEX", "DELIFEQ"])
        self.servers = {name: Server(name, clock, delete) for name, clock in self.clocks.items()}
        self.network = Network(world, list(self.servers.values()), latency, trace=trace)
        self.health = Health(world, list(self.servers), ttl)
        periods = {name: ttls * ttl for workload in workloads for name, ttls in workload.names.items()}
        self.checker = Checker(world, self.health, ttl, periods)
        self.instances: dict[str, Instance] = {}
        self._workloads = workloads
        self._numbers = itertools.count(1)
        self._dead: list[Instance] = []  # kept alive, because a killed process must not run finalizers

    async def commission(self) -> None:
        """Let the servers of a new quorum vote immediately."""
        store = make_store(list(self.servers), self.ttl)
        if isinstance(store, QuorumStore):
            await store.commission()
            await store.aclose()

    def start(self, host: str) -> Instance:
        """Start an instance, with clocks that are slightly off."""
        process = Process(self.network, host, f"{host}.{next(self._numbers)}", rate=self.random.uniform(0.98, 1.02))
        process.wall_offset = self.random.uniform(-0.05, 0.05)
        self.world.log(process.name, "starts")
        self.instances[host] = Instance(process, list(self.servers), self.ttl, self._workloads, self.checker)
        return self.instances[host]

    def kill(self, host: str) -> None:
        instance = self.instances[host]
        self.world.log(instance.process.name, "exits" if instance.main.done() else "is killed")
        instance.process.kill()
        self._dead.append(instance)

    async def shut_down(self, host: str, *, drain: bool) -> None:
        """Ask an instance to stop, and wait for it. The shutdown must finish even if the store is unavailable."""
        instance = self.instances[host]
        self.world.log(instance.process.name, "gets SIGTERM" if drain else "gets SIGINT")
        instance.process.call_soon(lambda: instance.stop(drain=drain))
        deadline = self.world.now + 2 * self.ttl + 30
        while not instance.main.done():
            if self.world.now > deadline:
                tasks = ", ".join(workload.run.__name__ for workload in instance.tasks.values())
                self.world.fail(f"{instance.process.name} doesn't shut down: it is still in {tasks or 'aclose'}")
            await asyncio.sleep(0.05)
        instance.main.result()
