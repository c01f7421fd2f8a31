"""The planned Sentinel failovers of docs/stores/redis.md lose no write, acquisition or release, and keep held locks."""

import asyncio
import itertools
import re
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest
from redis.asyncio import Redis, RedisError, Sentinel

from aioelect import Lease
from aioelect.fencing import RedisGuard
from aioelect.stores import RedisStore
from support.guides import GUIDES
from support.proxy import Proxy
from support.redis_locks import LONG, TIMEOUT, cycle, key
from support.servers import Server
from support.topologies import NEVER, SentinelGroup
from support.wait import eventually

PAGE = (GUIDES.parent / "stores/redis.md").read_text()
SECTION = PAGE.partition("### Plan a Sentinel failover")[2].partition("\n#")[0]
# The commands of each numbered step, including those on its indented lines.
STEPS = [re.findall("`(.+?)`", step) for step in re.findall(r"^\d\. .+(?:\n .+)*", SECTION, re.MULTILINE)]

Failover = Callable[[SentinelGroup], Coroutine[object, None, None]]


@pytest.fixture
async def proxies(sentinel: SentinelGroup) -> AsyncIterator[list[Proxy]]:
    """A proxy for each sentinel of a deployment that is ready for a failover, but starts none by itself."""

    def trusts_replica() -> bool:
        state = replica_state(sentinel)
        return (state[b"flags"], state[b"master-link-status"]) == (b"slave", b"ok")

    sentinel.fail_over_after(NEVER)
    sentinel.sentinels[0].call("SENTINEL", "SET", sentinel.name, "failover-timeout", 180_000)  # the default
    await eventually(trusts_replica, TIMEOUT)
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(Proxy(one)) for one in sentinel.sentinels]


def replica_state(group: SentinelGroup) -> dict[bytes, bytes]:
    (words,) = group.sentinels[0].call("SENTINEL", "REPLICAS", group.name)
    return dict(zip(words[::2], words[1::2], strict=True))


def deny_sentinels_the_demotion(group: SentinelGroup) -> None:
    """Leave the demotion to the printed commands, however long the test takes. Sentinels use the older name."""
    group.master.call("ACL", "SETUSER", "default", "-slaveof")


def client_through(proxies: list[Proxy]) -> Redis:
    client: Redis = Sentinel([("127.0.0.1", proxy.port) for proxy in proxies]).master_for(SentinelGroup.name)
    return client


def send(server: Server, command: str) -> Any:
    return server.call(*command.replace("SERVICE", SentinelGroup.name).split())


async def pause_and_demote(group: SentinelGroup) -> None:
    """Fail over with the commands of steps 1 to 4."""
    (pause,), (fail_over,), (get_master, get_role), demotion, _ = STEPS
    sentinel = group.sentinels[0]

    def is_promoted() -> bool:
        _, port = send(sentinel, get_master)
        return int(port) == group.replica.port and send(group.replica, get_role)[0] == b"master"

    send(group.master, pause)
    await asyncio.sleep(1)
    send(sentinel, fail_over)
    await eventually(is_promoted, TIMEOUT)
    for command in demotion:
        send(group.master, command.replace("HOST PORT", f"127.0.0.1 {group.replica.port}"))


async def disconnect_again(group: SentinelGroup) -> None:
    """Run the commands of step 5."""
    get_state, disconnect = STEPS[4]

    def names_new_master(sentinel: Server) -> bool:
        words = send(sentinel, get_state)
        return int(words[words.index(b"port") + 1]) == group.replica.port

    await eventually(lambda: all(map(names_new_master, group.sentinels)), TIMEOUT)
    send(group.master, disconnect)


async def fail_over_without_a_pause(group: SentinelGroup) -> None:
    send(group.sentinels[0], "SENTINEL FAILOVER SERVICE")


async def fail_over_as_advised_for_valkey(group: SentinelGroup) -> None:
    (command,) = re.findall("On Valkey 9, use `(.+?)`", SECTION)
    send(group.sentinels[0], command)


async def release_during(fail_over: Failover, group: SentinelGroup, proxies: list[Proxy]) -> None:
    """Fail over, and release a lease before the sentinels report the promotion. Check that another lease is kept."""

    def is_promoted() -> bool:
        with suppress(ConnectionError):  # the promotion disconnects all clients
            return group.replica.info("replication")["role"] == "master"
        return False

    store = RedisStore(client_through(proxies), min_replicas=1)
    async with Lease(store, "kept", ttl=LONG, wait=TIMEOUT) as kept:
        released = await Lease(store, "released", ttl=LONG, wait=TIMEOUT).acquire()
        for proxy in proxies:
            proxy.black_hole()
        failover = asyncio.create_task(fail_over(group))
        await eventually(is_promoted, TIMEOUT)
        await released.release()
        for proxy in proxies:
            proxy.heal()
        await failover
        await group.promoted(40)
        await kept.renew()


async def test_release_is_lost_in_a_plain_failover(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    sentinel.master.call("ACL", "SETUSER", "default", "-slaveof", "-replicaof", "-client")  # so it is never demoted
    await release_during(fail_over_without_a_pause, sentinel, proxies)
    assert not sentinel.master.call("EXISTS", key("released"))
    assert sentinel.replica.call("EXISTS", key("released"))


@pytest.mark.usefixtures("each_version")
async def test_release_survives_a_failover_after_a_pause(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    await release_during(pause_and_demote, sentinel, proxies)
    await eventually(lambda: not sentinel.replica.call("EXISTS", key("released")), TIMEOUT)


async def test_old_master_grants_nothing_to_a_store_that_has_missed_the_failover(
    sentinel: SentinelGroup, proxies: list[Proxy]
) -> None:
    store = RedisStore(client_through(proxies))
    await cycle(store, "earlier")
    for proxy in proxies:
        proxy.black_hole()
    await pause_and_demote(sentinel)
    acquiring = asyncio.create_task(Lease(store, "late", ttl=LONG, wait=LONG).acquire())
    await eventually(lambda: "errorstat_READONLY" in sentinel.master.info("errorstats"), TIMEOUT)
    for proxy in proxies:
        proxy.heal()
    term = await acquiring
    assert sentinel.replica.call("EXISTS", key("late"))
    await term.release()


@pytest.mark.usefixtures("each_version", "proxies")
async def test_no_acknowledged_write_is_lost(sentinel: SentinelGroup) -> None:
    numbers = itertools.count()
    acknowledged: list[str] = []

    async def write(client: Redis) -> bool:
        name = f"data:{next(numbers)}"
        with suppress(RedisError):
            await RedisGuard(client).set(1, name, "value")
            acknowledged.append(name)
        return name in acknowledged

    deny_sentinels_the_demotion(sentinel)
    manager = sentinel.sentinel()
    async with AsyncExitStack() as stack:
        busy, idle = manager.master_for(sentinel.name), manager.master_for(sentinel.name)
        direct = sentinel.master.client()  # as behind a load balancer that has not noticed the failover
        for client in busy, idle, direct, *manager.sentinels:
            stack.push_async_callback(client.aclose, close_connection_pool=True)
        assert await write(busy) and await write(idle)
        failover = asyncio.create_task(pause_and_demote(sentinel))
        while not failover.done():
            await asyncio.gather(write(busy), write(direct), asyncio.sleep(0.01))
        await failover
        await write(direct)
        await write(idle)  # the sentinels may still name the old master, which this client keeps on Redis 6.2
        await disconnect_again(sentinel)
        await eventually(lambda: write(idle), 40)
    assert sentinel.replica.call("EXISTS", *acknowledged) == len(acknowledged)


@pytest.mark.usefixtures("proxies")
async def test_old_master_is_left_as_sentinel_would_leave_it(sentinel: SentinelGroup) -> None:
    """It has disconnected its clients, is not paused, and would restart as a replica."""
    deny_sentinels_the_demotion(sentinel)
    with socket.create_connection(("127.0.0.1", sentinel.master.port), timeout=TIMEOUT) as client:
        await pause_and_demote(sentinel)
        assert client.recv(1) == b""
    sentinel.master.call("PUBLISH", "channel", "a paused server doesn't answer this")
    assert f"replicaof 127.0.0.1 {sentinel.replica.port}" in (sentinel.master.folder / "conf").read_text()


@pytest.mark.parametrize("server_version", ["valkey-9.1"])
async def test_release_survives_a_coordinated_failover(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    await release_during(fail_over_as_advised_for_valkey, sentinel, proxies)
    await eventually(lambda: not sentinel.replica.call("EXISTS", key("released")), TIMEOUT)
