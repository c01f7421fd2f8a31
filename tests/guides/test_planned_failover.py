"""The planned Sentinel failovers of docs/stores/redis.md lose no acquisition or release, and keep held locks."""

import asyncio
import re
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress

import pytest
from redis.asyncio import Redis, Sentinel

from aioelect import Lease
from aioelect.stores import RedisStore
from support.guides import GUIDES
from support.programs import find_program
from support.proxy import Proxy
from support.redis_locks import LONG, TIMEOUT, cycle, key
from support.topologies import NEVER, SentinelGroup
from support.wait import eventually

PAGE = (GUIDES.parent / "stores/redis.md").read_text()
(WITH_A_PAUSE,) = re.findall(r"```sh\n(redis-cli .*?)```", PAGE, re.DOTALL)
ON_A_SENTINEL = "redis-cli -e -h SENTINEL_HOST -p 26379"


@pytest.fixture
async def proxies(sentinel: SentinelGroup) -> AsyncIterator[list[Proxy]]:
    """A proxy for each sentinel of a deployment that is ready for a failover, but starts none by itself."""

    def trusts_replica() -> bool:
        (words,) = sentinel.sentinels[0].call("SENTINEL", "REPLICAS", sentinel.name)
        state = dict(zip(words[::2], words[1::2], strict=True))
        return (state[b"flags"], state[b"master-link-status"]) == (b"slave", b"ok")

    sentinel.fail_over_after(NEVER)
    sentinel.sentinels[0].call("SENTINEL", "SET", sentinel.name, "failover-timeout", 180_000)  # the default
    await eventually(trusts_replica, TIMEOUT)
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(Proxy(one)) for one in sentinel.sentinels]


def client_through(proxies: list[Proxy]) -> Redis:
    client: Redis = Sentinel([("127.0.0.1", proxy.port) for proxy in proxies]).master_for(SentinelGroup.name)
    return client


def run_in_shell(commands: str, group: SentinelGroup) -> None:
    commands = commands.replace("redis-cli", f"'{find_program('redis-cli', 'redis-6.2')}'")
    commands = commands.replace("-h MASTER_HOST", f"-p {group.master.port}")
    commands = commands.replace("-h SENTINEL_HOST -p 26379", f"-p {group.sentinels[0].port}")
    subprocess.run(["sh", "-c", commands.replace("SERVICE", group.name)], check=True)


async def release_during(commands: str, group: SentinelGroup, proxies: list[Proxy]) -> None:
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
        run_in_shell(commands, group)
        await eventually(is_promoted, TIMEOUT)
        await released.release()
        for proxy in proxies:
            proxy.heal()
        await group.promoted(40)
        await kept.renew()


async def test_release_is_lost_in_a_plain_failover(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    sentinel.master.call("ACL", "SETUSER", "default", "-slaveof", "-replicaof", "-client")  # so it is never demoted
    await release_during(f"{ON_A_SENTINEL} SENTINEL FAILOVER SERVICE", sentinel, proxies)
    assert not sentinel.master.call("EXISTS", key("released"))
    assert sentinel.replica.call("EXISTS", key("released"))


@pytest.mark.usefixtures("each_version")
async def test_release_survives_a_failover_after_a_pause(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    await release_during(WITH_A_PAUSE, sentinel, proxies)
    await eventually(lambda: not sentinel.replica.call("EXISTS", key("released")), TIMEOUT)


async def test_pause_outlasts_an_acquisition_on_the_old_master(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    """A store that sends nothing else doesn't ask the sentinels again until this request has timed out."""
    store = RedisStore(client_through(proxies))
    await cycle(store, "earlier")
    for proxy in proxies:
        proxy.black_hole()
    run_in_shell(WITH_A_PAUSE, sentinel)
    acquiring = asyncio.create_task(Lease(store, "late", ttl=LONG, wait=TIMEOUT).acquire())
    await eventually(lambda: re.search(rb"flags=b .*cmd=evalsha", sentinel.master.call("CLIENT", "LIST")), TIMEOUT)
    for proxy in proxies:
        proxy.heal()
    term = await acquiring
    assert sentinel.replica.call("EXISTS", key("late"))
    await term.release()


@pytest.mark.parametrize("server_version", ["valkey-9.1"])
async def test_release_survives_a_coordinated_failover(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    (printed,) = re.findall("`(SENTINEL FAILOVER [^`]+)`", PAGE)
    await release_during(f"{ON_A_SENTINEL} {printed}", sentinel, proxies)
    await eventually(lambda: not sentinel.replica.call("EXISTS", key("released")), TIMEOUT)
