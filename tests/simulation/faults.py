"""The faults. Each is a coroutine that disrupts one host or server, and restores it before it returns."""

import asyncio
import copy
from collections.abc import Callable, Coroutine
from unittest import mock

from aioelect import StoreUnavailable
from simulation import workloads
from simulation.cluster import Cluster
from simulation.health import Severity
from simulation.instance import Workload
from simulation.network import BOTH, Impairment

Fault = Callable[[Cluster, str], Coroutine[object, None, None]]

_REQUESTS = "acquire", "renew", "read_record", "write_record"


def _ttls(cluster: Cluster, shortest: float, longest: float) -> float:
    return cluster.random.uniform(shortest, longest) * cluster.ttl


async def _at_any_step(cluster: Cluster, host: str) -> None:
    """Wait for a few iterations of an instance's event loop. At a random time, the loop is usually idle."""
    process = cluster.instances[host].process
    reached = asyncio.get_running_loop().create_future()
    process.after_steps(cluster.random.randrange(1, 40), lambda: reached.set_result(None))
    await reached


async def _impair(cluster: Cluster, impairment: Impairment, seconds: float) -> None:
    with cluster.network.impaired(impairment):
        await asyncio.sleep(seconds)


# Processes


async def crash(cluster: Cluster, host: str) -> None:
    await _at_any_step(cluster, host)
    with cluster.health.incident(host, Severity.DISABLING, "crashes"):
        cluster.kill(host)
        await asyncio.sleep(_ttls(cluster, 0, 3))
        cluster.start(host)


async def crash_loop(cluster: Cluster, host: str, lifetime: float | None = None, seconds: float | None = None) -> None:
    lifetime = lifetime or _ttls(cluster, 0.05, 0.6)
    end = cluster.world.now + (seconds or _ttls(cluster, 3, 6))
    with cluster.health.incident(host, Severity.DISABLING, f"crashes {lifetime:.1f} s after each start"):
        while cluster.world.now < end:
            cluster.kill(host)
            cluster.start(host)
            await asyncio.sleep(lifetime)


async def deploy(cluster: Cluster, host: str) -> None:
    await _at_any_step(cluster, host)
    with cluster.health.incident(host, Severity.TOLERATED, "is redeployed"):
        await cluster.shut_down(host, drain=cluster.random.random() < 0.7)
        cluster.kill(host)
        await asyncio.sleep(_ttls(cluster, 0, 0.5))
        cluster.start(host)


async def pause(cluster: Cluster, host: str) -> None:
    await _at_any_step(cluster, host)
    process, seconds = cluster.instances[host].process, _ttls(cluster, 0, cluster.random.choice([0.3, 1.2, 4]))
    suspend = cluster.random.random() < 0.25
    severity = Severity.TOLERATED if seconds < 0.3 * cluster.ttl and not suspend else Severity.DISABLING
    with cluster.health.incident(host, severity, f"is {'suspended' if suspend else 'paused'} for {seconds:.1f} s"):
        cluster.checker.safety.note_freeze(process)
        process.freeze(seconds, suspend=suspend)
        await asyncio.sleep(seconds)


async def cancellations(cluster: Cluster, host: str) -> None:
    instance = cluster.instances[host]
    for _ in range(5):
        await _at_any_step(cluster, host)
        with cluster.health.incident(host, Severity.TOLERATED, "cancels a task"):
            if instance.tasks:
                instance.cancel(cluster.random.choice(list(instance.tasks)))


async def broken_work(cluster: Cluster, host: str) -> None:
    with cluster.health.incident(host, Severity.TOLERATED, "gets a release whose work always raises"):
        await cluster.shut_down(host, drain=True)
        cluster.kill(host)
        instance = cluster.start(host)
        instance.broken = True
        await asyncio.sleep(_ttls(cluster, 3, 6))
        instance.broken = False


async def burst(cluster: Cluster, host: str) -> None:
    with cluster.health.incident(host, Severity.TOLERATED, "acquires a burst of locks"):
        task = cluster.instances[host].start(Workload(workloads.burst))
        while not task.done():
            await asyncio.sleep(0.1)


async def slow_wall_clock(cluster: Cluster, host: str) -> None:
    process, seconds = cluster.instances[host].process, _ttls(cluster, 1, 4)
    with cluster.health.incident(host, Severity.TOLERATED, f"has its wall clock set back by {seconds:.1f} s"):
        process.wall_offset -= seconds
        await asyncio.sleep(_ttls(cluster, 1, 4))
        process.wall_offset += seconds
        await asyncio.sleep(seconds)  # timers that were set by the wrong clock are still late


# The network


async def cut(cluster: Cluster, host: str) -> None:
    await _at_any_step(cluster, host)
    directions = cluster.random.choice([BOTH, BOTH[:1], BOTH[1:]])
    server = cluster.random.choice([None, *cluster.servers.values()])
    # If a waiter's requests still arrive, it keeps acquiring the lock without receiving the reply.
    severity = Severity.DISABLING if "requests" in directions else Severity.BLOCKING
    description = f"loses its {' and '.join(directions)} on the way to {server.name if server else 'all servers'}"
    with cluster.health.incident(host, severity, description):
        await _impair(cluster, Impairment(host, server, directions, blocked=True), _ttls(cluster, 0.1, 4))


async def latency(cluster: Cluster, host: str) -> None:
    delay = _ttls(cluster, 0.01, cluster.random.choice([0.1, 0.6]))
    # A reply that arrives after the deadline has the same effect as a lost reply.
    severity = Severity.TOLERATED if delay < 0.1 * cluster.shortest_ttl else Severity.BLOCKING
    with cluster.health.incident(host, severity, f"has {delay:.2f} s of latency in each direction"):
        await _impair(cluster, Impairment(host, delay=delay), _ttls(cluster, 0.5, 4))


async def failing_requests(cluster: Cluster, host: str, method: str | None = None) -> None:
    """Make one kind of request fail or hang, as a proxy or a missing permission can. All other requests still work."""
    store, hangs = cluster.instances[host].store, cluster.random.random() < 0.5
    method = method or cluster.random.choice([name for name in _REQUESTS if hasattr(store, name)])

    async def fail(*_: object, timeout: float, **_options: object) -> None:
        await asyncio.sleep(timeout if hangs else 0.001)
        raise StoreUnavailable("a simulated failure", reason="timeout" if hangs else "connection")

    await _at_any_step(cluster, host)
    description = f"has every {method}() {'hang' if hangs else 'fail'}"
    with cluster.health.incident(host, Severity.DISABLING, description), mock.patch.object(store, method, fail):
        await asyncio.sleep(_ttls(cluster, 1, 8))


async def failing_link(cluster: Cluster, host: str) -> None:
    """Delay the last renewal reply. A holder that measured its ttl from the reply would outlast its lock."""
    delay = _ttls(cluster, 0.25, 0.45)
    with cluster.health.incident(host, Severity.BLOCKING, f"gets its replies after {delay:.2f} s, and is then cut off"):
        await _impair(cluster, Impairment(host, directions=["replies"], delay=delay), _ttls(cluster, 0.5, 1.5))
        await _impair(cluster, Impairment(host, directions=["requests"], blocked=True), _ttls(cluster, 1, 2))


async def dead_sockets(cluster: Cluster, host: str) -> None:
    await _at_any_step(cluster, host)
    with cluster.health.incident(host, Severity.TOLERATED, "has its connections dropped silently"):
        for connection in cluster.instances[host].process.connections:
            connection.go_silent()


async def resets(cluster: Cluster, host: str) -> None:
    await _at_any_step(cluster, host)
    with cluster.health.incident(host, Severity.TOLERATED, "has its connections reset"):
        for connection in list(cluster.instances[host].process.connections):
            connection.reset()


# Servers


async def restart(cluster: Cluster, server: str) -> None:
    with cluster.health.incident(server, Severity.DISABLING, "restarts with its data"):
        cluster.servers[server].stop()
        await asyncio.sleep(_ttls(cluster, 0, cluster.random.choice([0.1, 2])))
        cluster.servers[server].start(keep_data=True)


async def long_outage(cluster: Cluster, server: str) -> None:
    """Stop a server until all locks have expired, and then let the hosts reconnect in a random order."""
    redis = cluster.servers[server]
    with cluster.health.incident(server, Severity.OUTAGE, "is down for more than a ttl"):
        redis.stop()
        await asyncio.sleep(_ttls(cluster, 1.1, 3))
        async with asyncio.TaskGroup() as group:
            for host in cluster.instances:
                group.create_task(_impair(cluster, Impairment(host, redis, blocked=True), cluster.random.uniform(0, 3)))
            redis.start(keep_data=True)


async def data_loss(cluster: Cluster, server: str, downtime: float | None = None) -> None:
    stopped_at = cluster.world.now
    with cluster.health.incident(server, Severity.DISABLING, "restarts without its data"):
        cluster.servers[server].stop()
        await asyncio.sleep(downtime or _ttls(cluster, 0, cluster.random.choice([0.1, 2])))
        cluster.servers[server].start(keep_data=False)
        cluster.health.note_data_loss(stopped_at)
        if len(cluster.servers) > 1:  # a quorum must stay safe even if a majority loses its locks at the same time
            for other in cluster.servers.values():
                if other.name != server and cluster.random.random() < 0.5:
                    with cluster.health.incident(other.name, Severity.DISABLING, "is flushed"):
                        other.flush()


async def old_snapshot(cluster: Cluster, server: str) -> None:
    redis = cluster.servers[server]
    snapshot = copy.deepcopy(redis.keyspace, {id(redis): redis})  # the keyspace refers to its server's clock
    await asyncio.sleep(age := _ttls(cluster, 0.1, 3))
    stopped_at = cluster.world.now
    with cluster.health.incident(server, Severity.DISABLING, "restarts from an older snapshot"):
        redis.stop()
        await asyncio.sleep(_ttls(cluster, 0, cluster.random.choice([0.1, 2])))
        redis.keyspace = snapshot
        redis.start(keep_data=True)
        cluster.health.note_data_loss(stopped_at, age)


async def hang(cluster: Cluster, server: str) -> None:
    with cluster.health.incident(server, Severity.DISABLING, "hangs"):
        await _impair(cluster, Impairment(server=cluster.servers[server], blocked=True), _ttls(cluster, 0.1, 3))


async def slow_server(cluster: Cluster, server: str) -> None:
    delay = _ttls(cluster, 0.02, 0.2)
    with cluster.health.incident(server, Severity.TOLERATED, f"responds after {delay:.2f} s"):
        impairment = Impairment(server=cluster.servers[server], directions=["replies"], delay=delay)
        await _impair(cluster, impairment, _ttls(cluster, 1, 4))


HOST_FAULTS: list[Fault] = [
    crash,
    crash_loop,
    deploy,
    pause,
    cancellations,
    broken_work,
    burst,
    slow_wall_clock,
    cut,
    latency,
    failing_requests,
    failing_link,
    dead_sockets,
    resets,
]
SERVER_FAULTS: list[Fault] = [restart, long_outage, data_loss, old_snapshot, hang, slow_server]
