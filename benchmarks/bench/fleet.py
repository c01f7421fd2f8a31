"""What a large fleet costs the store. It runs in the simulator of the tests, so one machine is enough."""

import asyncio
import logging
import math
from functools import partial

from aioelect import Elector, Partitions, Run, Scheduler
from bench.harness import Rows, in_fresh_process
from simulation.cluster import Cluster
from simulation.instance import Instance, Workload
from simulation.workloads import work
from simulation.world import Loop, World

_TTL = 15.0
_PARTITIONS = 128
_JOBS, _INTERVAL = 50, 10.0


def fleet(quick: bool) -> Rows:
    """A fleet on one simulated Redis.

    The real library runs in simulated time, with a ttl of 15 s and the server 1 ms away. There is one election, or a
    group with 128 partitions, or 50 jobs that each run for 1 s every 10 s. Requests are counted for two ttls in the
    steady state. Then a working instance is killed, and the takeover lasts until others have begun all of its work.
    """
    sizes = {_election: [10, 100, 1000], _partitions: [10, 100], _jobs: [10, 100]}
    yield "workload", "instances", "requests per second", "for each instance", "takeover"
    for workload, counts in sizes.items():
        for count in [3] if quick else counts:
            rate, takeover = in_fresh_process(partial(_simulate, Workload(workload), count))
            yield workload.__name__.strip("_"), f"{count:,}", f"{rate:,.1f}", f"{rate / count:.2f}", f"{takeover:.1f} s"


async def _election(instance: Instance) -> None:
    await Elector(instance.store, "leader", **instance.options).run(lambda term: work(instance, term, math.inf))


async def _partitions(instance: Instance) -> None:
    group = Partitions(instance.store, "orders", count=_PARTITIONS, **instance.options)
    await group.run(lambda partition: work(instance, partition.term, math.inf, drains=True))


async def _jobs(instance: Instance) -> None:
    async def job(run: Run) -> None:
        await work(instance, run.term, 1 / _TTL)

    scheduler = Scheduler(instance.store, "shop", **instance.options)
    for number in range(_JOBS):
        scheduler.job(_INTERVAL, name=f"job-{number}")(job)
    await scheduler.run()


def _simulate(workload: Workload, count: int) -> tuple[float, float]:
    logging.disable()
    world = World(seed=1)
    cluster = Cluster(world, [workload], servers=1, ttl=_TTL, latency=0.0005)
    measurement = Loop(world, "director").create_task(_measure(cluster, count))
    world.run_until(measurement.done)
    assert world.violation is None, world.violation
    return measurement.result()


async def _measure(cluster: Cluster, count: int) -> tuple[float, float]:
    (server,) = cluster.servers.values()
    for number in range(count):
        cluster.start(f"host-{number}")
        await asyncio.sleep(_TTL / count)
    await asyncio.sleep(3 * _TTL)
    before = server.requests
    await asyncio.sleep(2 * _TTL)
    rate = (server.requests - before) / (2 * _TTL)
    return rate, await _take_over(cluster)


async def _take_over(cluster: Cluster) -> float:
    holdings = cluster.checker.safety.holdings
    while not holdings:  # noqa: ASYNC110 - simulated time
        await asyncio.sleep(0.05)
    victim, killed_at = holdings[0].process, cluster.world.now
    orphans = {holding.term.name for holding in holdings if holding.process is victim}
    cluster.kill(victim.host)
    while orphans:
        await asyncio.sleep(0.05)
        orphans -= {holding.term.name for holding in holdings if holding.process.alive}
    return cluster.world.now - killed_at
