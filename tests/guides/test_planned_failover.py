"""The planned Sentinel failovers of docs/stores/redis.md lose no write, acquisition or release, and keep held locks."""

import asyncio
import itertools
import re
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
from redis.asyncio import Redis, RedisError, Sentinel

from aioelect import Lease
from aioelect.fencing import RedisGuard
from aioelect.stores import RedisStore
from support.guides import GUIDES
from support.programs import find_program
from support.proxy import Proxy
from support.redis_locks import LONG, TIMEOUT, cycle, key
from support.topologies import NEVER, SentinelGroup
from support.wait import eventually

PAGE = (GUIDES.parent / "stores/redis.md").read_text()
(WITH_A_PAUSE,) = re.findall(r"```sh\n(sentinel\(\).*?)```", PAGE, re.DOTALL)
IMPATIENT = WITH_A_PAUSE.replace("seq 30", "seq 3")  # for failovers that never complete
ON_A_SENTINEL = "redis-cli -e -h SENTINEL_HOST -p 26379"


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


async def run_in_shell(commands: str, group: SentinelGroup) -> None:
    commands = commands.replace("-h SENTINEL_HOST -p 26379", f"-p {group.sentinels[0].port}")
    commands = commands.replace("SERVICE", group.name)
    commands = commands.replace("in 0 2 8;", "in 0;")  # there is no load balancer that has to notice the demotion
    folder = find_program("redis-cli", "redis-6.2").parent
    script = f'PATH="{folder}:$PATH"\n{commands}'
    await asyncio.to_thread(subprocess.run, ["sh", "-c", script], check=True, timeout=60)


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
        failover = asyncio.create_task(run_in_shell(commands, group))
        await eventually(is_promoted, TIMEOUT)
        await released.release()
        for proxy in proxies:
            proxy.heal()
        await failover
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


async def test_old_master_grants_nothing_to_a_store_that_has_missed_the_failover(
    sentinel: SentinelGroup, proxies: list[Proxy]
) -> None:
    store = RedisStore(client_through(proxies))
    await cycle(store, "earlier")
    for proxy in proxies:
        proxy.black_hole()
    await run_in_shell(WITH_A_PAUSE, sentinel)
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
        failover = asyncio.create_task(run_in_shell(WITH_A_PAUSE, sentinel))
        while not failover.done():
            await asyncio.gather(write(busy), write(direct), asyncio.sleep(0.01))
        await failover
        await write(direct)
        await eventually(lambda: write(idle), 40)
    assert sentinel.replica.call("EXISTS", *acknowledged) == len(acknowledged)


@pytest.mark.usefixtures("proxies")
async def test_old_master_is_left_as_sentinel_would_leave_it(sentinel: SentinelGroup) -> None:
    """It has disconnected its clients, is not paused, and would restart as a replica."""
    deny_sentinels_the_demotion(sentinel)
    with socket.create_connection(("127.0.0.1", sentinel.master.port), timeout=TIMEOUT) as client:
        await run_in_shell(WITH_A_PAUSE, sentinel)
        assert client.recv(1) == b""
    sentinel.master.call("PUBLISH", "channel", "a paused server doesn't answer this")
    assert f"replicaof 127.0.0.1 {sentinel.replica.port}" in (sentinel.master.folder / "conf").read_text()


@pytest.mark.usefixtures("proxies")
async def test_master_stays_if_the_failover_is_refused(
    sentinel: SentinelGroup, capfd: pytest.CaptureFixture[str]
) -> None:
    sentinel.replica.call("CONFIG", "SET", "replica-priority", 0)
    await eventually(lambda: replica_state(sentinel)[b"slave-priority"] == b"0", TIMEOUT)
    with pytest.raises(subprocess.CalledProcessError):
        await run_in_shell(IMPATIENT, sentinel)
    assert "NOGOODSLAVE" in "".join(capfd.readouterr())
    assert sentinel.master.info("replication")["role"] == "master"


@pytest.mark.usefixtures("proxies")
async def test_master_stays_if_the_replica_is_not_promoted(sentinel: SentinelGroup) -> None:
    sentinel.replica.call("ACL", "SETUSER", "default", "-slaveof")  # so the sentinel can't promote it
    with pytest.raises(subprocess.CalledProcessError):
        await run_in_shell(IMPATIENT, sentinel)
    await eventually(lambda: "wait-promotion" in sentinel.sentinels[0].log, TIMEOUT)
    assert sentinel.master.info("replication")["role"] == "master"


@pytest.mark.usefixtures("proxies")
async def test_master_is_demoted_if_it_is_replaced_despite_a_refusal(sentinel: SentinelGroup, tmp_path: Path) -> None:
    """Another failover may be in progress, or the sentinels may take the pause for an outage."""
    deny_sentinels_the_demotion(sentinel)
    sentinel.replica.call("ACL", "SETUSER", "default", "-slaveof")  # so the other failover waits for this test
    sentinel.sentinels[0].call("SENTINEL", "FAILOVER", sentinel.name)
    output = tmp_path / "output"
    output.touch()
    failover = asyncio.create_task(run_in_shell(f"exec > '{output}' 2>&1\n{WITH_A_PAUSE}", sentinel))
    await eventually(lambda: "INPROG" in output.read_text(), TIMEOUT)
    sentinel.replica.call("REPLICAOF", "NO", "ONE")
    await failover
    assert sentinel.master.info("replication")["role"] == "slave"


@pytest.mark.usefixtures("proxies")
async def test_failover_completes_if_the_configuration_cannot_be_rewritten(sentinel: SentinelGroup) -> None:
    sentinel.master.call("ACL", "SETUSER", "default", "-config")
    await run_in_shell(WITH_A_PAUSE, sentinel)
    assert "replicaof" not in (sentinel.master.folder / "conf").read_text()
    assert sentinel.master.info("replication")["role"] == "slave"


@pytest.mark.parametrize("server_version", ["valkey-9.1"])
async def test_release_survives_a_coordinated_failover(sentinel: SentinelGroup, proxies: list[Proxy]) -> None:
    (printed,) = re.findall("`(SENTINEL FAILOVER [^`]+)`", PAGE)
    await release_during(f"{ON_A_SENTINEL} {printed}", sentinel, proxies)
    await eventually(lambda: not sentinel.replica.call("EXISTS", key("released")), TIMEOUT)
