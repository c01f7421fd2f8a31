"""Restarts of a single Redis under an election or partitions, each with a time limit for the recovery."""

import asyncio
from collections.abc import Callable

from simulation import faults
from simulation.cluster import Cluster
from simulation.health import Severity
from simulation.workloads import PARTITIONS

_SERVER = "redis-1"


async def lose_data(cluster: Cluster) -> None:
    """The server loses data while all instances are healthy, so the checker allows no overlap."""
    for restarts in 1, 2:
        await _settle(cluster)
        for _ in range(restarts):
            await faults.data_loss(cluster, _SERVER, downtime=cluster.random.uniform(0.05, 1))
            await asyncio.sleep(cluster.random.uniform(0, 5))
    await _settle(cluster)
    await faults.old_snapshot(cluster, _SERVER)


async def start_newcomer(cluster: Cluster) -> None:
    """An instance starts at the moment of an empty restart. It may win, but the leader notices that soon."""
    await _settle(cluster)
    (leader,) = cluster.checker.safety.holdings
    await faults.data_loss(cluster, _SERVER, downtime=cluster.random.choice([0.1, 0.5, 3]))
    cluster.start("d")
    await _expect(cluster, "the old term ended", lambda: not leader.is_valid(), within=1)


async def kill_leader(cluster: Cluster) -> None:
    """The leader dies with the server, so the followers stand back for a whole ttl."""
    await _settle(cluster)
    (leader,) = _holders(cluster)
    with cluster.health.incident(leader, Severity.DISABLING, "crashes"):
        cluster.kill(leader)
        await faults.data_loss(cluster, _SERVER, downtime=1)
        await _expect(cluster, "a follower took over", lambda: bool(_holders(cluster)), within=cluster.ttl + 3)
        cluster.start(leader)


async def keep_data(cluster: Cluster) -> None:
    """The server restarts with its data and another time on its clock. That must not delay the next handover."""
    for step in 0, 2, -30:
        await _settle(cluster)
        with cluster.health.incident(_SERVER, Severity.DISABLING, f"restarts with its data and a step of {step} s"):
            cluster.servers[_SERVER].stop()
            await asyncio.sleep(0.5)
            cluster.clocks[_SERVER].offset += step
            cluster.servers[_SERVER].start(keep_data=True)
        await asyncio.sleep(cluster.random.uniform(2, 10))
        (leader,) = _holders(cluster)
        await cluster.shut_down(leader, drain=False)
        await _expect(cluster, "a follower took over", lambda: bool(_holders(cluster)), within=0.5)
        cluster.kill(leader)
        cluster.start(leader)


async def kill_member(cluster: Cluster) -> None:
    """A member is dead, and the server restarts empty every 5 s. Restoring the roster must not keep it a member."""
    await _settle(cluster)
    with cluster.health.incident("c", Severity.DISABLING, "crashes"):
        cluster.kill("c")
        async with asyncio.TaskGroup() as group:
            moved = _expect(
                cluster, "its partitions moved", lambda: len(_holders(cluster)) == PARTITIONS, 2 * cluster.ttl
            )
            group.create_task(moved)
            for _ in range(8):
                await faults.data_loss(cluster, _SERVER, downtime=0.5)
                await asyncio.sleep(4.5)
        cluster.start("c")


async def _settle(cluster: Cluster) -> None:
    await asyncio.sleep(cluster.random.uniform(4, 5) * cluster.ttl)


def _holders(cluster: Cluster) -> list[str]:
    return [holding.process.host for holding in cluster.checker.safety.holdings if holding.is_valid()]


async def _expect(cluster: Cluster, outcome: str, condition: Callable[[], bool], within: float) -> None:
    world, began = cluster.world, cluster.world.now
    while not condition():
        if world.now > began + within:
            world.fail(f"it took more than {within:g} s until {outcome}")
        await asyncio.sleep(0.02)
    world.log("director", f"{outcome} after {world.now - began:.2f} s")
