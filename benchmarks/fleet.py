"""The load that a large fleet puts on the store. These cases use the tests' simulator, so one machine is enough."""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TypeVar

from aioelect import Elector, Interval, Partitions, Run, Scheduler
from benchmarks.harness import Rows, ms, on_all_cores
from simulation.cluster import Cluster
from simulation.instance import Instance, Workload
from simulation.workloads import work
from simulation.world import EPOCH, Loop, World

T = TypeVar("T")

_TTL = 15.0
_PARTITIONS = 128
_JOBS, _INTERVAL = 50, 10.0


def fleet(quick: bool) -> Rows:
    """A fleet on one simulated Redis.

    The real library runs in simulated time, with a ttl of 15 s and the server 1 ms away. The workload is one election,
    a group with 128 partitions, or 50 jobs that each run for 1 s every 10 s. Requests are counted for two ttls in the
    steady state. Then an instance that has work is killed. The takeover time is the time until other instances have
    started all of that work.
    """
    sizes = {_election: [10, 100, 1000], _partitions: [10, 30], _jobs: [10, 30]}
    yield "workload", "instances", "requests per second", "per instance", "takeover"
    cases = [(workload, count) for workload, counts in sizes.items() for count in ([3] if quick else counts)]
    results = on_all_cores([partial(_simulate, Workload(each), partial(_measure, count=n)) for each, n in cases])
    for (workload, count), (rate, takeover) in zip(cases, results, strict=True):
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


def _simulate(workload: Workload, measure: Callable[[Cluster], Coroutine[object, None, T]]) -> T:
    logging.disable()
    world = World(seed=1)
    cluster = Cluster(world, [workload], servers=1, ttl=_TTL, latency=0.0005)
    measurement = Loop(world, "director").create_task(measure(cluster))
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


def deploy(quick: bool) -> Rows:
    """A rolling deploy of a scheduler.

    This case uses the same simulation as the fleet. Each job runs for 0.1 s every 4 s. The instances are replaced one
    at a time: a new instance starts, and 1 s later an old instance is shut down gracefully. "Extra requests" are the
    requests beyond what the same runs cost in the steady state, counted until one ttl after the deploy.
    """
    yield "instances", "jobs", "requests per run", "extra requests", "per replaced instance", "longest delay"
    counts, jobs = ([2], 5) if quick else ([50, 10, 3], _JOBS)
    results = on_all_cores([partial(_simulate_deploy, count, jobs) for count in counts])
    for count, (per_run, extra, delay) in zip(counts, results, strict=True):
        yield str(count), str(jobs), f"{per_run:.1f}", f"{extra:,.0f}", f"{extra / count:,.0f}", ms(delay)


def _simulate_deploy(count: int, jobs: int) -> tuple[float, float, float]:
    interval = 4.0
    delays: list[float] = []

    async def application(instance: Instance) -> None:
        async def job(run: Run) -> None:
            delays.append(EPOCH + instance.process.world.now - run.due.timestamp())
            await work(instance, run.term, 0.1 / _TTL)

        scheduler = Scheduler(instance.store, "shop", **instance.options)
        for number in range(jobs):
            scheduler.job(Interval(interval, offset=interval * number / jobs), name=f"job-{number}")(job)
        async with scheduler.running():
            await instance.stopping.wait()

    async def measure(cluster: Cluster) -> tuple[float, float, float]:
        (server,) = cluster.servers.values()
        for number in range(count):
            cluster.start(f"old-{number}")
            await asyncio.sleep(interval / count)
        await asyncio.sleep(2 * _TTL)  # the jobs are rebalanced when the instances' probation ends
        delays.clear()
        before = server.requests
        await asyncio.sleep(_TTL)
        per_run = (server.requests - before) / len(delays)

        delays.clear()
        before = server.requests
        for number in range(count):
            cluster.start(f"new-{number}")
            await asyncio.sleep(1)
            await cluster.shut_down(f"old-{number}", drain=True)
        await asyncio.sleep(_TTL)
        return per_run, server.requests - before - per_run * len(delays), max(delays)

    return _simulate(Workload(application, drains=True), measure)
