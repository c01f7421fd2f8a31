"""Bursts and slow servers increase latency, but cause no lock to be lost."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

from aioelect import Elector, FencedLock
from aioelect.stores import QuorumStore, RedisStore
from aioelect.stores.abc import Store
from support.proxy import Proxy
from support.servers import Server
from support.terms import renew_once
from support.topologies import Cluster

pytestmark = pytest.mark.full

# A scaled-down version of the default ttl with replies that take 3 s. The initial timeout of an acquisition is 1 s, so
# the first attempts time out.
TTL = 6
DELAY = 1.2


def commissioned(make_server: Callable[..., Server]) -> list[Server]:
    servers = [make_server() for _ in range(3)]
    for server in servers:
        server.call("HSET", "aioelect:quorum", "run", server.info()["run_id"], "since", 0)
    return servers


@pytest.fixture(params=["server", "replica", "shared_sentinel", "shared_cluster", "quorum"])
def store(request: pytest.FixtureRequest) -> Store:
    fixture = request.getfixturevalue
    if request.param == "quorum":
        return QuorumStore([server.client() for server in commissioned(fixture("make_server"))])
    if request.param == "replica":
        fixture("replica")
        return RedisStore(fixture("own_server").client(), min_replicas=1)
    return RedisStore(fixture(request.param).client())


async def take_and_release(store: Store, name: str, ttl: float = TTL) -> None:
    async with FencedLock(store, name, ttl=ttl, wait=120):
        pass


async def test_burst_succeeds_and_a_held_lock_is_kept(store: Store, name: str) -> None:
    async with FencedLock(store, name, ttl=30) as term:
        burst = asyncio.gather(*(take_and_release(store, f"{name}-{number}", 30) for number in range(1000)))
        while not burst.done():
            await renew_once(term)
            await asyncio.wait({burst}, timeout=0.1)
        await burst
    await store.aclose()


async def leads_and_locks_while_slow(store: Store, proxies: list[Proxy], name: str) -> None:
    async with Elector(store, name, ttl=TTL) as elector:
        term = await elector.wait_elected()
        for proxy in proxies:
            proxy.reply(times=None).delay(DELAY)
        await asyncio.gather(take_and_release(store, f"{name}-free"), asyncio.sleep(1.5 * TTL))
        assert term.is_valid
        assert all(len(proxy.connections) <= 5 for proxy in proxies)  # one is for Pub/Sub
        for proxy in proxies:
            proxy.clear()
    await store.aclose()


@pytest.mark.parametrize("handshake", [False, True], ids=["plain", "AUTH and SELECT"])
async def test_slow_server_keeps_its_leader_and_grants_locks(own_server: Server, name: str, *, handshake: bool) -> None:
    own_server.call("CONFIG", "SET", "requirepass", "secret" if handshake else "")
    async with Proxy(own_server) as proxy:
        client = proxy.client(password="secret", db=1) if handshake else proxy.client()
        await leads_and_locks_while_slow(RedisStore(client), [proxy], name)


async def test_slow_master_with_a_replica_keeps_its_leader_and_grants_locks(
    own_server: Server, replica: Server, name: str
) -> None:
    async with Proxy(own_server) as proxy:
        await leads_and_locks_while_slow(RedisStore(proxy.client(), min_replicas=1), [proxy], name)


async def test_slow_cluster_keeps_its_leader_and_grants_locks(shared_cluster: Cluster, name: str) -> None:
    async with AsyncExitStack() as stack:
        proxies = {node.port: await stack.enter_async_context(Proxy(node)) for node in shared_cluster.nodes}
        client = shared_cluster.client(address_remap=lambda at: (at[0], proxies[at[1]].port))
        await leads_and_locks_while_slow(RedisStore(client), list(proxies.values()), name)


async def test_slow_quorum_keeps_its_leader_and_grants_locks(make_server: Callable[..., Server], name: str) -> None:
    async with AsyncExitStack() as stack:
        proxies = [await stack.enter_async_context(Proxy(server)) for server in commissioned(make_server)]
        await leads_and_locks_while_slow(QuorumStore([proxy.client() for proxy in proxies]), proxies, name)


async def test_slow_server_grants_a_lock_to_a_client_that_has_yet_to_connect(own_server: Server, name: str) -> None:
    own_server.call("CONFIG", "SET", "requirepass", "secret")
    async with Proxy(own_server) as proxy:
        proxy.reply(times=None).delay(DELAY)
        await take_and_release(RedisStore(proxy.client(password="secret", db=1)), name)
