"""Runs one simulation: faults, recovery, shutdown, and a check for leaked resources."""

import asyncio
import gc
import logging
import random
import re
import string
import traceback
from contextlib import ExitStack

from aioelect import AioelectError
from simulation.checker import LONGEST_GAP
from simulation.cluster import Cluster
from simulation.determinism import make_deterministic
from simulation.health import RECOVERY
from simulation.network import Impairment, Process
from simulation.operations import JobOperator, LockOperator
from simulation.scenarios import SCENARIOS, Scenario
from simulation.workloads import (
    CATCH_UP_JOB,
    CONTROLLED_INTERVAL,
    CONTROLLED_JOB,
    JOB_INTERVAL,
    REMOVABLE_JOB,
    RESCHEDULED_JOB,
    WORKLOADS,
    WorkError,
)
from simulation.world import Loop, World

_LOCK_KEY = re.compile(r"aioelect:\{.*\}(#\d+)?")
_MAX_REQUESTS = 2000  # more than a burst of locks on every host needs
_MAX_PERMANENT_KEYS = 11  # the records of six jobs and two schedulers, regardless of the number of restarts


def simulate(scenario_name: str, seed: int, *, trace: bool = False) -> World:
    """Run a simulation, and return its world. This changes global state, so call it only once per process."""
    make_deterministic(seed)
    scenario = SCENARIOS[scenario_name](random.Random(f"scenario {seed}"))
    world = World(seed)
    world.log("scenario", str(scenario))
    logger = logging.getLogger("aioelect")
    logger.addHandler(_TimelineHandler(world))
    logger.setLevel(logging.INFO)

    workloads = [WORKLOADS[name] for name in scenario.workloads]
    cluster = Cluster(
        world, workloads, servers=scenario.servers, ttl=scenario.ttl, latency=scenario.latency, trace=trace
    )
    for clock, (offset, rate) in zip(cluster.clocks.values(), scenario.server_clocks, strict=False):
        clock.offset, clock.rate = offset, rate
        cluster.health.server_clocks_agree = False
    director = Process(cluster.network, "director", "director").create_task(_direct(cluster, scenario))
    links = ExitStack()
    for host, distance in zip(string.ascii_lowercase, scenario.distances, strict=False):
        links.enter_context(cluster.network.impaired(Impairment(host, delay=(distance - 1) * scenario.latency)))
    try:
        with links:
            world.run_until(director.done)
        if not world.violation:
            director.result()
            gc.collect()  # asyncio reports an unretrieved exception only when the task is collected
    except Exception:  # noqa: BLE001 - reported with the seed and the timeline
        world.fail(traceback.format_exc())
    return world


async def _direct(cluster: Cluster, scenario: Scenario) -> None:
    world, checker = cluster.world, cluster.checker
    await cluster.commission()
    for host in string.ascii_lowercase[: scenario.hosts]:
        cluster.start(host)
    async with asyncio.TaskGroup() as group:
        monitor = group.create_task(_monitor(cluster))
        job_operator = JobOperator(cluster) if "managed jobs" in scenario.workloads else None
        forced = [name for workload in scenario.workloads for name in WORKLOADS[workload].forced]
        lock_operator = LockOperator(cluster, forced) if forced else None
        await scenario.disturb(cluster)
        if job_operator:
            await job_operator.stop()
        await asyncio.sleep(RECOVERY + 4.5 * cluster.ttl)  # long enough for any work that is stuck to be noticed
        if lock_operator:  # it has continued until now, because no fault can excuse an overlap during the recovery
            await lock_operator.stop()
        monitor.cancel()
    if scenario.availability and checker.liveness.availability < scenario.availability:
        world.fail(f"the work was running only {checker.liveness.availability:.0%} of the time")
    checker.runs.check_caught_up(CATCH_UP_JOB, JOB_INTERVAL * cluster.ttl)
    if job_operator:
        _check_managed_jobs(cluster)

    await asyncio.gather(*(cluster.shut_down(host, drain=True) for host in cluster.instances))
    await asyncio.sleep(2.5)  # a reservation for a waiter that has just left lasts up to 2 s
    _check_processes_are_clean(cluster)
    await _check_servers_are_clean(cluster)


async def _monitor(cluster: Cluster) -> None:
    while True:
        before = {server: server.requests for server in cluster.servers.values()}
        await asyncio.sleep(cluster.ttl / 10)
        if (requests := max(server.requests - count for server, count in before.items())) > _MAX_REQUESTS:
            cluster.world.fail(f"an instance is busy-waiting: a server got {requests} requests in a tenth of a ttl")
        checker = cluster.checker
        for name in *checker.controls.paused, *checker.schedules.unavailable():
            checker.liveness.note_work(name)  # these jobs are not expected to run at the moment
        checker.liveness.sample(checker.safety.holdings, list(cluster.instances))
        checker.turns.sample()
        if len(cluster.servers) == 1:
            _check_expiries(cluster)


def _check_expiries(cluster: Cluster) -> None:
    (server,) = cluster.servers.values()
    safety = cluster.checker.safety
    for holding in safety.holdings:
        name, separator, _ = holding.term.resource.partition("#")  # all permits of a semaphore are in one key
        milliseconds = server.keyspace.PTTL(f"aioelect:{{{name}}}{separator}".encode())
        safety.check_expiry(holding, max(milliseconds, 0) / 1000)


def _check_managed_jobs(cluster: Cluster) -> None:
    checker, ttl = cluster.checker, cluster.ttl
    checker.controls.check_cancelled_runs()
    checker.runs.check_caught_up(CONTROLLED_JOB, CONTROLLED_INTERVAL * ttl)
    checker.runs.check_caught_up(REMOVABLE_JOB, JOB_INTERVAL * ttl)
    required = checker.schedules.required_runs(RESCHEDULED_JOB, until=cluster.world.now - LONGEST_GAP * ttl)
    checker.runs.check_ran(RESCHEDULED_JOB, required)


def _check_processes_are_clean(cluster: Cluster) -> None:
    for instance in cluster.instances.values():
        process = instance.process
        if tasks := asyncio.all_tasks(process):
            cluster.world.fail(f"{process.name} has left tasks behind: {tasks}")
        if process.connections:
            cluster.world.fail(f"{process.name} has left {len(process.connections)} connections open")


async def _check_servers_are_clean(cluster: Cluster) -> None:
    for server in cluster.servers.values():
        if locks := [key for key in server.keyspace.keys() if _LOCK_KEY.fullmatch(key.decode())]:  # noqa: SIM118
            cluster.world.fail(f"{server.name} still has the locks {locks} after all instances have shut down")
    await asyncio.sleep(3600)
    for server in cluster.servers.values():
        if len(keys := server.keyspace.keys()) > _MAX_PERMANENT_KEYS:
            cluster.world.fail(f"{server.name} still has {keys} an hour after all instances have shut down")


class _TimelineHandler(logging.Handler):
    """Adds aioelect's log messages to the timeline. An unexpected exception in the log fails the simulation."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        loop, message = asyncio.get_running_loop(), record.getMessage()
        assert isinstance(loop, Loop)
        subject, separator, _ = message.partition(": ")
        self._world.log(loop.name, f"logs: {message}", subject if separator and " " not in subject else None)
        error = record.exc_info[1] if record.exc_info else None
        if error and not isinstance(error, WorkError | AioelectError):
            self._world.fail(f"{loop.name} has logged {''.join(traceback.format_exception(error))}")
