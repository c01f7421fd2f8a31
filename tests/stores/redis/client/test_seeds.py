"""A store finds its Redis Cluster when addresses fall silent, and stays in it when they pass to another cluster."""

import asyncio
import random
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, suppress
from importlib.metadata import version
from typing import Any

import pytest
from redis.asyncio import Connection, RedisCluster
from redis.asyncio.cluster import ClusterNode

from aioelect import FencedLock, StoreRejected, StoreUnavailable
from aioelect.stores import RedisStore
from aioelect.stores.abc import Granted, Held
from support.guides import GUIDES
from support.proxy import Proxy
from support.redis_locks import LONG, TIMEOUT, ask, cycle, key, new_claim, take
from support.servers import Server
from support.topologies import NEVER, Cluster
from support.wait import eventually, eventually_sync

pytestmark = pytest.mark.full

MAP_AGE = 0.5  # a store doesn't refresh a slot map that it has only just fetched
HEAD_START = "aioelect.stores._redis.client.lookup._HEAD_START"


class Network:
    """Proxies that stand for the addresses of nodes, and for the host name that the clients are configured with."""

    def __init__(self, stack: AsyncExitStack, host: Proxy) -> None:
        self.host = host
        self.addresses: dict[Server, Proxy] = {}
        self._stack = stack
        self._reused: set[int] = set()

    def client(self, **options: Any) -> RedisCluster:
        return RedisCluster("127.0.0.1", self.host.port, address_remap=self._remap, **options)

    async def used_client(self) -> RedisCluster:
        async with self.client() as client:
            await client.get("anything")
        return client

    async def give_new_address(self, node: Server) -> None:
        self.addresses[node] = await self._stack.enter_async_context(Proxy(node))

    def pass_address(self, node: Server, to: Server) -> Proxy:
        """Let a node's address lead to another server. The node's cluster still reports that address."""
        address = self.addresses[to] = self.addresses[node]
        address.upstream = to
        address.cut()
        address.commands.clear()
        self._reused.add(address.port)
        return address

    async def move(self, node: Server, *, old_address_to: Server) -> Proxy:
        old_address = self.pass_address(node, old_address_to)
        await self.give_new_address(node)
        return old_address

    def put_reused_first(self, addresses: list[Any]) -> None:
        addresses.sort(key=lambda address: not isinstance(address, tuple) or address[1] not in self._reused)

    def _remap(self, address: tuple[str, int]) -> tuple[str, int]:
        ports = {node.port: proxy.port for node, proxy in self.addresses.items()}
        return address[0], ports.get(address[1], address[1])


@pytest.fixture(scope="module")
def ours() -> Iterator[Cluster]:
    with Cluster() as cluster:
        # A slot map omits a replica that has not received anything yet.
        cluster.masters[0].call("SET", cluster.key_on(cluster.masters[0]), "")
        eventually_sync(lambda: all(len(min(node.call("CLUSTER", "SLOTS"))) == 4 for node in cluster.nodes), TIMEOUT)
        cluster.fail_over_after(NEVER)
        yield cluster


@pytest.fixture
def other(shared_cluster: Cluster) -> Cluster:
    return shared_cluster


@pytest.fixture
def name(name: str, ours: Cluster) -> str:
    """A name on the first master of either cluster."""
    return ours.key_on(ours.masters[0], f"{name}-%d")


@pytest.fixture
async def network(ours: Cluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Network]:
    async with Proxy(ours.masters[1]) as host, AsyncExitStack() as stack:
        network = Network(stack, host)
        for node in ours.nodes:
            await network.give_new_address(node)
        monkeypatch.setattr(random, "shuffle", network.put_reused_first)
        # Otherwise, a stall of the test would change which node answers first.
        monkeypatch.setattr(HEAD_START, TIMEOUT)
        yield network


@pytest.fixture
def login(ours: Cluster, name: str) -> dict[str, Any]:
    """A user with the documented permissions, whom only our cluster knows."""
    (rule,) = re.findall("ACL SETUSER aioelect (.+)", (GUIDES.parent / "stores/redis.md").read_text())
    for node in ours.nodes:
        node.call("ACL", "SETUSER", name, *rule.split(), "+asking", "+cluster|slots")
    return {"username": name, "password": "PASSWORD"}


async def first_answer(store: RedisStore, name: str) -> Granted | Held:
    """Try to acquire a lock until a server answers."""

    async def attempt() -> Granted | Held | None:
        with suppress(StoreUnavailable):
            return await ask(store, claim)
        return None

    claim = new_claim(name)
    return await eventually(attempt, TIMEOUT)


def put_first(monkeypatch: pytest.MonkeyPatch, ports: list[int]) -> None:
    """Make each shuffle of addresses begin with these ports, in this order."""
    ranks = {("127.0.0.1", port): rank for rank, port in enumerate(ports)}

    def shuffle(addresses: list[Any]) -> None:
        addresses.sort(key=lambda address: ranks.get(address, len(ranks)))

    monkeypatch.setattr(random, "shuffle", shuffle)


needs_redis_py_7 = pytest.mark.skipif(
    int(version("redis").split(".")[0]) < 7, reason="a used client forgets its configured address"
)


@pytest.mark.parametrize("is_used", [False, pytest.param(True, marks=needs_redis_py_7)])
async def test_slot_map_from_the_former_address_of_a_replica_is_ignored(
    network: Network, ours: Cluster, other: Cluster, name: str, is_used: bool
) -> None:
    store = RedisStore(await network.used_client() if is_used else network.client())
    await take(store, name)
    await store.aclose()
    reused = await network.move(ours.replica, old_address_to=other.replica)
    assert isinstance(await ask(store, new_claim(name)), Held)
    assert reused.names() == ["CLUSTER"]


@needs_redis_py_7
async def test_first_slot_map_comes_from_a_configured_address(
    network: Network, ours: Cluster, other: Cluster, name: str
) -> None:
    await take(RedisStore(ours.client()), name)
    client = await network.used_client()
    reused = await network.move(ours.replica, old_address_to=other.replica)
    assert client.get_node("127.0.0.1", reused.port)
    assert isinstance(await ask(RedisStore(client), new_claim(name)), Held)


async def test_store_does_not_follow_its_client_into_another_cluster(
    network: Network, ours: Cluster, other: Cluster, name: str
) -> None:
    client = network.client()
    store = RedisStore(client)
    await take(store, name)
    await store.aclose()
    reused = await network.move(ours.replica, old_address_to=other.masters[0])
    network.host.upstream = other.masters[0]
    async with client:
        network.host.upstream = ours.masters[1]
        assert client.get_node("127.0.0.1", reused.port)
        assert isinstance(await ask(store, new_claim(name)), Held)


async def test_former_address_of_a_master_gets_no_request(
    network: Network, ours: Cluster, other: Cluster, name: str
) -> None:
    await take(RedisStore(ours.client()), name)
    store = RedisStore(network.client())
    await cycle(store, ours.key_on(ours.masters[1], f"{name}-%d"))
    reused = await network.move(ours.masters[0], old_address_to=other.masters[0])
    assert isinstance(await first_answer(store, name), Held)
    assert set(reused.names()) == {"CLUSTER"}


@pytest.mark.parametrize("connection_class", [Connection, type("Custom", (Connection,), {})])
async def test_address_that_is_reused_before_a_failover_gets_no_request(
    network: Network, ours: Cluster, other: Cluster, name: str, connection_class: type[Connection]
) -> None:
    client = network.client()
    client.connection_kwargs["connection_class"] = connection_class
    store = RedisStore(client)
    await take(store, name)
    reused = network.pass_address(ours.masters[0], other.masters[0])
    await asyncio.sleep(MAP_AGE)
    with pytest.raises(StoreUnavailable, match=f"{reused.port} belongs to an unknown cluster"):
        await FencedLock(store, name, ttl=LONG).try_acquire()
    assert set(reused.names()) == {"CLUSTER"}
    await cycle(store, ours.key_on(ours.masters[1], f"{name}-%d"))


async def test_master_is_found_if_its_former_address_rejects_the_password(
    network: Network, ours: Cluster, other: Cluster, name: str, login: dict[str, Any]
) -> None:
    await take(RedisStore(ours.client()), name)
    store = RedisStore(network.client(**login))
    await cycle(store, ours.key_on(ours.masters[1], f"{name}-%d"))
    reused = await network.move(ours.masters[0], old_address_to=other.masters[0])
    await asyncio.sleep(MAP_AGE)
    assert isinstance(await first_answer(store, name), Held)
    assert reused.names("AUTH")


async def test_password_protects_a_configured_address_that_is_reused(
    network: Network, ours: Cluster, other: Cluster, name: str, login: dict[str, Any]
) -> None:
    store = RedisStore(RedisCluster("127.0.0.1", network.addresses[ours.replica].port, **login))
    await take(store, name)
    await store.aclose()
    reused = await network.move(ours.replica, old_address_to=other.replica)
    assert isinstance(await ask(store, new_claim(name)), Held)
    assert reused.names("AUTH")


async def test_password_that_our_own_master_rejects_is_reported(
    ours: Cluster, name: str, login: dict[str, Any]
) -> None:
    ours.masters[0].call("ACL", "DELUSER", login["username"])
    with pytest.raises(StoreRejected, match="password"):
        await take(RedisStore(ours.client(**login)), name)


@pytest.mark.parametrize("is_used", [False, True], ids=["new client", "used client"])
@pytest.mark.parametrize("is_idle", [False, True], ids=["connected", "idle"])
async def test_cluster_that_is_rebuilt_at_the_old_addresses_is_used(
    network: Network, ours: Cluster, other: Cluster, name: str, is_used: bool, is_idle: bool
) -> None:
    store = RedisStore(await network.used_client() if is_used else network.client())
    await take(store, name)
    if is_idle:
        await store.aclose()
    for old, new in zip(ours.nodes, other.nodes, strict=True):
        network.pass_address(old, new)
    network.host.upstream = other.masters[1]
    assert isinstance(await first_answer(store, name), Granted)


async def test_cluster_that_is_rebuilt_at_new_addresses_is_used(network: Network, other: Cluster, name: str) -> None:
    store = RedisStore(network.client())
    await take(store, name)
    for address in network.addresses.values():
        address.refuse()
        address.cut()
    network.host.upstream = other.masters[1]
    assert isinstance(await first_answer(store, name), Granted)


@pytest.mark.parametrize("has_followed", [False, True], ids=["unused client", "client that has followed"])
async def test_rebuilt_cluster_is_found_although_the_old_addresses_are_silent(
    network: Network, other: Cluster, name: str, monkeypatch: pytest.MonkeyPatch, has_followed: bool
) -> None:
    client = network.client()
    store = RedisStore(client)
    await cycle(store, name)
    await store.aclose()
    silent = list(network.addresses.values())
    for address in silent:
        address.black_hole()
    network.host.upstream = other.masters[1]
    if has_followed:
        async with client:
            await client.get("anything")
        assert client.get_node("127.0.0.1", other.masters[0].port)
    accepted = silent[0].accepted
    put_first(monkeypatch, [address.port for address in silent])
    monkeypatch.setattr(HEAD_START, 1.5)  # our four addresses then use up a lookup's time, as six do by default
    await take(store, name)
    assert other.masters[0].call("EXISTS", key(name))
    assert silent[0].accepted > accepted


async def test_failover_is_followed_although_the_configured_addresses_are_silent(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.fail_over_after(NEVER)
    old, *others = cluster.masters
    name = cluster.key_on(old, "lock-%d")
    async with AsyncExitStack() as stack:
        configured = [await stack.enter_async_context(Proxy(others[0])) for _ in range(6)]
        store = RedisStore(RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", one.port) for one in configured]))
        await take(store, name)
        await eventually(lambda: cluster.replica.info("keyspace"), TIMEOUT)
        for address in configured:
            address.black_hole()
        accepted = configured[0].accepted
        put_first(monkeypatch, [*(address.port for address in configured), old.port])
        old.pause()
        cluster.replica.call("CLUSTER", "FAILOVER", "TAKEOVER")
        assert isinstance(await first_answer(store, name), Held)
        assert configured[0].accepted > accepted


async def test_any_address_can_be_the_first_to_be_asked(
    network: Network, ours: Cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that was always asked first could be partitioned, and keep returning a stale map."""
    store = RedisStore(network.client())
    await cycle(store, name)
    addresses = [network.host, *(network.addresses[node] for node in ours.nodes[1:])]
    for first in addresses:
        await store.aclose()
        for address in addresses:
            address.commands.clear()
        put_first(monkeypatch, [first.port])
        await cycle(store, name)
        assert [address for address in addresses if address.commands] == [first]


@pytest.mark.parametrize("fault", ["refuse", "black_hole"])
async def test_error_says_that_only_unknown_nodes_have_answered(
    network: Network, ours: Cluster, other: Cluster, name: str, fault: str
) -> None:
    store = RedisStore(network.client())
    await take(store, name)
    await store.aclose()
    for old, new in zip(ours.nodes, other.nodes, strict=True):
        network.pass_address(old, new)
    getattr(network.host, fault)()
    with pytest.raises(StoreUnavailable, match=r"unknown cluster.*a configured address must lead"):
        await ask(store, new_claim(name), timeout=3)
    assert not other.masters[0].call("EXISTS", key(name))


async def test_error_for_a_dead_master_says_that_the_other_nodes_are_unknown(
    network: Network, ours: Cluster, other: Cluster, name: str
) -> None:
    async def is_explained() -> bool:
        with pytest.raises(StoreUnavailable) as caught:
            await store.renew(claim, timeout=TIMEOUT)
        return "unknown cluster" in str(caught.value)

    store = RedisStore(network.client())
    claim = await take(store, name)
    for old, new in zip(ours.nodes, other.nodes, strict=True):
        network.pass_address(old, new)
    network.addresses[ours.masters[0]].refuse()
    network.host.refuse()
    await eventually(is_explained, TIMEOUT)


async def test_open_connection_needs_no_further_request(network: Network, ours: Cluster, name: str) -> None:
    store = RedisStore(network.client())
    claim = await take(store, name)
    await asyncio.sleep(MAP_AGE)
    assert await store.renew(claim, timeout=TIMEOUT)
    asked = [address for address in network.addresses.values() for _ in address.names("CLUSTER")]
    assert asked == [network.addresses[ours.masters[0]]]
    assert network.host.names() == ["CLUSTER"]


async def test_new_connection_involves_no_other_node(network: Network, ours: Cluster, name: str) -> None:
    store = RedisStore(network.client())
    await cycle(store, name)
    await asyncio.sleep(MAP_AGE)
    await cycle(store, ours.key_on(ours.masters[2], f"{name}-%d"))
    assert [network.addresses[node].accepted for node in ours.nodes] == [1, 0, 1, 0]
    assert network.host.accepted == 1


async def test_slot_map_without_node_ids_is_used(network: Network, ours: Cluster, name: str) -> None:
    master = ours.masters[0]
    bare_map = b"*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$9\r\n127.0.0.1\r\n:%d\r\n" % master.port
    node_id = master.call("CLUSTER", "MYID")
    for proxy in network.host, network.addresses[master]:
        proxy.rewrite = lambda frame: bare_map if node_id in frame else frame
    store = RedisStore(network.client(), prefix=name)
    await take(store, name)
    assert await store.names(timeout=TIMEOUT) == [name]
    assert not network.addresses[ours.masters[2]].accepted
